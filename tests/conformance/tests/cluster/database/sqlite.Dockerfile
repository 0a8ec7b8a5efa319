FROM python-base
COPY --chmod=755 <<'SCRIPT' /usr/bin/serve
#!/usr/bin/python3
import os, sqlite3, time, uuid
database = sqlite3.connect("/lite/shop.db", isolation_level=None)
database.executescript("pragma journal_mode=wal; create table if not exists rows (id text primary key)")
with open("/acknowledged/sqlite." + os.environ["SLOT"], "a", buffering=1) as notes:
    while True:
        row = str(uuid.uuid4())
        database.execute("insert into rows values (?)", (row,))
        print(row, file=notes)
        time.sleep(0.05)
SCRIPT
COPY --chmod=755 <<'SCRIPT' /usr/bin/rows
#!/usr/bin/python3
import sqlite3
database = sqlite3.connect("file:/lite/shop.db?mode=rw", uri=True)
assert database.execute("pragma integrity_check").fetchall() == [("ok",)]
for (row,) in database.execute("select id from rows"):
    print(row)
SCRIPT
RUN ln -s rows /usr/bin/recover
CMD ["serve"]
