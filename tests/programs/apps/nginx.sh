#!/bin/sh
# Runs nginx at HOST:PORT, with the arguments as the directives of its only location.
mkdir -p /var/lib/nginx
cat >/tmp/nginx.conf <<END
daemon off;
events {}
http {
    access_log off;
    resolver 127.0.0.11 ipv6=off;
    server {
        listen $HOST:$PORT;
        location / { $* }
    }
}
END
exec nginx -e stderr -c /tmp/nginx.conf
