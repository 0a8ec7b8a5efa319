FROM postgresql-base
RUN echo postgres:x:999:999::/data:/bin/sh >>/etc/passwd && \
    mkdir -p /data /wal /var/run/postgresql && chown postgres /data /wal /var/run/postgresql
ENV PATH=/usr/lib/postgresql/15/bin:/usr/bin PGDATA=/data/database
# Like the official image, it makes a new database in an empty directory.
COPY --chmod=755 <<'SCRIPT' /usr/bin/serve
#!/bin/sh
if [ ! -d $PGDATA ]; then
    rm -rf /data/new /wal/log
    initdb -D /data/new --locale=C --auth=trust --data-checksums --wal-segsize=1 --waldir=/wal/log --no-sync || exit
    echo 'create table rows (id uuid primary key)' | postgres --single -D /data/new postgres || exit
    mv /data/new $PGDATA
fi
# One lasting connection, which also keeps the server from ending at once on SIGTERM.
while :; do
    while usleep 50000; do echo 'insert into rows values (gen_random_uuid()) returning id;'; done |
        psql -qAt -v ON_ERROR_STOP=1 >>/acknowledged/postgres.$SLOT 2>/dev/null
    usleep 200000
done &
exec postgres -c jit=off -c shared_buffers=8MB
SCRIPT
# The scan fails on a page with a wrong checksum, and the index must find each row.
COPY --chmod=755 <<'SCRIPT' /usr/bin/rows
#!/bin/sh
psql -qAt -v ON_ERROR_STOP=1 -c 'set enable_hashjoin=off; set enable_mergejoin=off' \
    -c 'select a.id from rows a join rows b using (id)'
SCRIPT
COPY --chmod=755 <<'SCRIPT' /usr/bin/recover
#!/bin/sh
rm -f $PGDATA/postmaster.pid
pg_ctl start --wait --silent -l /tmp/log -o '-c jit=off -c shared_buffers=8MB' || { cat /tmp/log >&2; exit 1; }
rows
SCRIPT
RUN mkdir -p /tmp && chmod 1777 /tmp
USER postgres
CMD ["serve"]
