# shellcheck shell=sh
[ -e /var/lib/mysql/mysql ] || mariadb-install-db --user=mysql --datadir=/var/lib/mysql --skip-test-db --skip-name-resolve

cat >/tmp/init.sql <<SQL
create database if not exists wordpress;
grant all on wordpress.* to wordpress identified by '$MARIADB_PASSWORD';
SQL
exec mariadbd --user=mysql --datadir=/var/lib/mysql --skip-name-resolve --init-file=/tmp/init.sql
