//! How the pause depends on the number of files and on fragmentation, and memory on the size of a volume.

use super::{Rows, VOLUMES, round_after, run, shell};
use crate::bench::peak_memory;
use crate::bench::table::Measured;
use crate::images;
use crate::sh::say;
use anyhow::Result;
use chrono::Utc;
use skep_lab::Lab;

const FILE_COUNTS: [usize; 3] = [1000, 10_000, 100_000];
/// The numbers of blocks of a file of 1 GiB that are overwritten at random. With reflinks, each adds up to two extents.
const SCATTERED_BLOCKS: [usize; 2] = [5000, 45_000];
const SIZES_GB: [usize; 2] = [1, 10];

/// Starts a service that changes one small file all the time, on h2.
fn start_service(lab: &Lab) -> Result<()> {
    lab.node(1).ok(&["import", &images::busybox_tar()?.to_string_lossy(), "busybox"])?;
    run(lab.node(2), "volume create data")?;
    let create = "service create --detach --name db --init --constraint node.role==worker --mount src=data,dst=/data \
                  --standby 1 --standby-interval 1s busybox sh -c";
    let words: Vec<&str> =
        create.split_whitespace().chain(["while usleep 100000; do date >/data/time; done"]).collect();
    lab.node(1).ok(&words)?;
    round_after(lab, Utc::now()).map(drop)
}

pub(super) fn measure_pauses(lab: &Lab) -> Result<Rows> {
    start_service(lab)?;
    let source = lab.node(2);
    let data = format!("{VOLUMES}/data/_data");
    let mut rows = Vec::new();
    // The first round after a change copies it, and the second shows the lasting cost.
    let settled_pause = || {
        let first = round_after(lab, Utc::now() + std::time::Duration::from_secs(2))?;
        anyhow::Ok(Measured::once(round_after(lab, first.taken_at)?.pause_ms, "ms").show())
    };
    for count in FILE_COUNTS {
        say(&format!("{count} files"));
        shell(source, &format!("mkdir -p {data}/files; cd {data}/files; seq {count} | xargs touch"))?;
        rows.push((format!("pause with {count} unchanged files"), settled_pause()?));
    }
    shell(source, &format!("rm -r {data}/files; head -c 1G /dev/zero >{data}/large"))?;
    round_after(lab, Utc::now())?;
    lab.node(1).ok(&["exec", "--detach", "db.1", "sh", "-c", "while usleep 100000; do touch /data/large; done"])?;
    let mut total = 0;
    for blocks in SCATTERED_BLOCKS {
        total += blocks;
        let scatter =
            format!("for (1..{blocks}) {{ sysseek(F, int(rand(262144)) * 4096, 0); syswrite(F, 'x' x 4096) }}");
        source.inside_ok(&["perl", "-e", &format!("open(F, '+<', '{data}/large') or die; {scatter}")])?;
        rows.push((format!("pause with a changed file of 1 GiB, after {total} scattered writes"), settled_pause()?));
    }
    Ok(rows)
}

/// Returns a row for a first copy and for a move at each size.
pub(super) fn measure_memory(lab: &Lab) -> Result<Vec<Vec<String>>> {
    let manager = lab.node(1);
    let mut rows = Vec::new();
    let block = manager.scratch().join("random").display().to_string();
    shell(manager, &format!("head -c 100MB /dev/urandom >{block}"))?;
    manager.ok(&["import", &images::busybox_tar()?.to_string_lossy(), "busybox"])?;
    for size_gb in SIZES_GB {
        say(&format!("{size_gb} GB"));
        let name = format!("data{size_gb}");
        run(lab.node(2), &format!("volume create {name}"))?;
        shell(lab.node(2), &format!("for _ in $(seq {size_gb}0); do cat {block}; done >{VOLUMES}/{name}/_data/large"))?;
        let settings = format!("--init --constraint node.role==worker --mount src={name},dst=/data");
        run(manager, &format!("service create --detach --name db{size_gb} {settings} busybox sleep 100000"))?;
        let mut row = |title: &str, work: &dyn Fn() -> Result<()>| {
            let workers = [lab.node(2), lab.node(3)];
            workers.into_iter().try_for_each(peak_memory::reset)?;
            work()?;
            let [source, target] = workers.map(peak_memory::read);
            rows.push(vec![format!("{title}, {size_gb} GB"), source?.show(), target?.show()]);
            anyhow::Ok(())
        };
        row("first round of a standby", &|| {
            run(manager, &format!("service update --detach --standby 1 db{size_gb}"))?;
            round_after(lab, chrono::DateTime::UNIX_EPOCH).map(drop)
        })?;
        row("move to the standby", &|| run(manager, &format!("volume move {name} h3")).map(drop))?;
        run(manager, &format!("service rm db{size_gb}"))?;
        skep_lab::wait::until("its removal", || run(lab.node(3), &format!("volume rm {name}")))?;
    }
    Ok(rows)
}
