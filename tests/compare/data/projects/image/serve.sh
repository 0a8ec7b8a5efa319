# Responds to each request with the service's name, and prints what the container sees.
httpd -p 8000 -h "/www/$ROLE"
sh /look.sh read
exec sh /probe.sh "$@"
