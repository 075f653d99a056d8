# Stand-ins for the applications' official images. `packages` has Debian's files, whose install scripts have not run.
FROM packages AS base
ENV PATH=/usr/sbin:/usr/bin:/usr/lib/postgresql/17/bin
RUN printf '%s:x:%s::/tmp:/bin/sh\n' root 0:0 www-data 33:33 mysql 998:998 postgres 999:999 >/etc/passwd && \
    printf '%s:x:%s:\n' root 0 www-data 33 mysql 998 postgres 999 >/etc/group

FROM base AS mariadb
RUN install -d -o mysql -g mysql /var/lib/mysql /run/mysqld
COPY start-mariadb.sh /
VOLUME /var/lib/mysql
EXPOSE 3306
HEALTHCHECK --interval=1s --retries=120 CMD mariadb-admin --host 127.0.0.1 ping
CMD ["sh", "-e", "/start-mariadb.sh"]

FROM base AS postgres
ENV PGDATA=/var/lib/postgresql/data
RUN install -d -m 700 -o postgres -g postgres /var/lib/postgresql $PGDATA
COPY start-postgres.sh /
USER postgres
VOLUME $PGDATA
EXPOSE 5432
STOPSIGNAL SIGINT
CMD ["sh", "-e", "/start-postgres.sh"]

FROM base AS wordpress
WORKDIR /usr/share/wordpress
RUN ln -s php8.4 /usr/bin/php && cp /usr/share/php8.4-*/*/ctype.ini /etc/php/8.4/cli/conf.d && \
    printf 'extension=%s\n' mysqlnd mysqli >/etc/php/8.4/cli/php.ini && \
    printf '%s\n' zend_extension=opcache opcache.enable_cli=1 >>/etc/php/8.4/cli/php.ini && \
    rm -r wp-content && ln -s /var/lib/wordpress/wp-content . && chown -R www-data: /var/lib/wordpress
ARG RELEASE
ENV RELEASE=$RELEASE
USER www-data
VOLUME /var/lib/wordpress/wp-content
STOPSIGNAL SIGINT
CMD ["php", "-S", "0.0.0.0:8080"]

FROM base AS miniflux
ARG RELEASE
ENV RELEASE=$RELEASE LISTEN_ADDR=0.0.0.0:8080
USER 65534
CMD ["miniflux"]

FROM base AS tasks
RUN install -d -o www-data -g www-data /data
WORKDIR /app
COPY tasks tasks
ARG RELEASE
ENV RELEASE=$RELEASE DJANGO_SETTINGS_MODULE=tasks.settings
# Release N has the first N migrations.
RUN rm -f tasks/migrations/000[$((RELEASE + 1))-9]_*
USER www-data
CMD ["gunicorn", "--bind", ":8080", "django.core.wsgi:get_wsgi_application()"]
