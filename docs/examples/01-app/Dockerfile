FROM scratch
COPY busybox /
COPY index.html /site/
CMD ["/busybox", "httpd", "-f", "-p", "8080", "-h", "/site"]
STOPSIGNAL SIGKILL
