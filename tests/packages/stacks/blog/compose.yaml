services:
  db:
    image: mariadb
    environment: {MARIADB_ROOT_PASSWORD: change-me}
    healthcheck: {test: [CMD, mariadb-admin, -h127.0.0.1, ping], interval: 500ms, retries: 200}
  php:
    image: debian
    command: sh -c 'exec /usr/sbin/php-fpm?.* --nodaemonize --fpm-config /app/fpm.conf'
    volumes: [".:/app:ro"]
    links: ["db:mysql"]
    depends_on: {db: {condition: service_healthy}}
  proxy:
    image: debian
    command: sh -c 'until busybox nc php 9000 -e true; do sleep 0.1; done; exec nginx -c /app/nginx.conf'
    volumes: [".:/app:ro"]
    ports: ["127.0.0.1:8090:80"]
    healthcheck: {test: [CMD, busybox, nc, 127.0.0.1, "80", -e, "true"], interval: 500ms, retries: 200}
    depends_on: [php]
