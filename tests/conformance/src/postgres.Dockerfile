# Stands in for the official image in the manual's examples: the same volume, and a required password.
FROM postgresql-base
RUN echo postgres:x:999:999::/var/lib/postgresql:/bin/sh >>/etc/passwd && \
    mkdir -p /var/lib/postgresql/data /var/run/postgresql && \
    chown postgres /var/lib/postgresql/data /var/run/postgresql && chmod 700 /var/lib/postgresql/data
USER postgres
ENV PATH=/usr/lib/postgresql/15/bin:/usr/bin PGDATA=/var/lib/postgresql/data
VOLUME /var/lib/postgresql/data
STOPSIGNAL SIGINT
CMD [ -f $PGDATA/PG_VERSION ] || { [ -n "$POSTGRES_PASSWORD" ] && initdb --locale=C --auth=trust; } && \
    exec postgres -c jit=off
