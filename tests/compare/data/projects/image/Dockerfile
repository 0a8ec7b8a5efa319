FROM base
COPY serve.sh look.sh /
RUN for role in app peer; do mkdir -p /www/$role && echo $role >/www/$role/index.html; done \
    && for name in declared filled hidden; do mkdir -p /mnt/$name && echo image >/mnt/$name/original; done \
    && chown -R 1000 /mnt/filled
ENV PATH=/bin FROM_IMAGE=image REPLACED=image
STOPSIGNAL SIGKILL
VOLUME /mnt/declared
ENTRYPOINT ["sh", "/serve.sh"]
CMD ["default"]
