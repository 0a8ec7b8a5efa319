FROM busybox
RUN mkdir /www && echo hello >/www/index.html
CMD ["httpd", "-f", "-p", "8000", "-h", "/www"]
