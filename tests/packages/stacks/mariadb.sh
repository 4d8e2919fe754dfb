#!/bin/sh
# Starts MariaDB with its default settings, so it checks passwords and resolves its callers' addresses.
# The variables are those of the image `mariadb`.
set -eu
set -- --no-defaults --datadir=/var/lib/mysql --user=mysql
[ -d /var/lib/mysql/mysql ] || mariadb-install-db "$@" --skip-test-db --force
cd "$(mktemp -d)"
cat >init.sql <<END
create database if not exists ${MARIADB_DATABASE:-test};
grant all on *.* to root@'%' identified by '$MARIADB_ROOT_PASSWORD';
END
# MariaDB would generate an RSA key at each start, which takes a random time.
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=db -keyout key.pem -out cert.pem
chown -R mysql .
exec mariadbd "$@" --socket=/tmp/db --init-file="$PWD/init.sql" --ssl-key="$PWD/key.pem" --ssl-cert="$PWD/cert.pem"
