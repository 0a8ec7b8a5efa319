//! Tests backups whose destination is missing, replaced, locked or full.

use super::backup_repositories::create_secret;
use super::backups::{VOLUMES, database, put_volumes_on};
use super::common::{form, own, refused, restart_with, run, shell, warnings};
use crate::standbys::recoveries::{back_up, restore};
use crate::swarm::{all_ready, settled};
use anyhow::{Result, ensure};
use skep_conformance::{Lab, wait};

const DISK: &str = "/var/lib/backups";
const ACCEPT: &str = "--accept-destination";

pub(super) fn identity(lab: &Lab) -> Result<()> {
    let node = lab.node(1);
    let skep = own(node);
    form(lab, 1)?;
    create_secret(node, "key", "password-of-the-service")?;
    create_secret(node, "swarm-key", "password-of-the-swarm")?;
    let mount = || shell(node, &format!("mount --bind /var/lib/disk {DISK}"));
    let unmount = || shell(node, &format!("umount {DISK}"));
    shell(node, &format!("mkdir /var/lib/disk {DISK}"))?;
    mount()?;
    database(node, node, &["--backup-to", DISK, "--backup-check", "off"])?;

    run(&skep, "service backup db")?;
    unmount()?;
    refused(&skep, "service backup db", "mount its disk")?;
    ensure!(shell(node, &format!("ls -A {DISK}"))?.is_empty());
    mount()?;
    run(&skep, "service backup db")?;
    shell(node, &format!("rm {DISK}/*"))?;
    ensure!(warnings(node, &["service", "backup", "db"])?.contains("none of the earlier backups"));

    run(&skep, "service update -d --backup-password-secret key db")?;
    ensure!(warnings(node, &["service", "backup", "db"])?.is_empty());
    run(&skep, &format!("swarm update --backup @yearly --backup-to {DISK} --backup-password-secret swarm-key"))?;
    run(&skep, "swarm backup")?;
    unmount()?;
    refused(&skep, "service backup db", "although backups were written to it: mount its disk")?;
    refused(&skep, "swarm backup", &format!("skep swarm backup {ACCEPT}"))?;
    ensure!(shell(node, &format!("ls -A {DISK}"))?.is_empty());
    run(&skep, &format!("service backup {ACCEPT} db"))?;
    run(&skep, &format!("swarm backup {ACCEPT}"))?;

    mount()?;
    for command in ["service backup db", "service backups --check db", "swarm backup"] {
        refused(&skep, command, "it is not the repository")?;
    }
    ensure!(warnings(node, &["service", "backups", "db"])?.contains("it is not the repository"));
    run(&skep, &format!("service backup {ACCEPT} --unlock db"))?;
    run(&skep, "service backups --check db")?;

    // The machine becomes a new node.
    let backup = back_up(node)?;
    run(&skep, "swarm leave --force")?;
    restore(node, &backup)?;
    settled(node, "db", 1)?;
    run(&skep, "swarm backup --resume")?;
    unmount()?;
    refused(&skep, "service backup db", "mount its disk")?;
    mount()?;
    run(&skep, "service backup db").map(drop)
}

pub(super) fn lack_of_room(lab: &Lab) -> Result<()> {
    let node = lab.node(1);
    let skep = own(node);
    put_volumes_on(node, "mount -t tmpfs -o size=14m tmpfs")?;
    form(lab, 1)?;
    create_secret(node, "key", "password-of-the-service")?;
    shell(node, &format!("mkdir {DISK}; mount -t tmpfs -o size=13m tmpfs {DISK}"))?;
    database(node, node, &["--backup-to", DISK, "--backup-check", "off"])?;
    let fill = |mib: u32| shell(node, &format!("head -c {mib}M /dev/urandom >{VOLUMES}/data/_data/large"));

    // The volumes' disk has room for one copy, and the destination for two backups.
    for change in ["--backup-keep 7", "--backup-keep 7 --backup-password-secret key"] {
        run(&skep, &format!("service update -d {change} db"))?;
        shell(node, &format!("rm -f {DISK}/*.zst"))?;
        for _ in 0..2 {
            fill(5)?;
            run(&skep, "service backup db")?;
        }
        fill(5)?;
        refused(&skep, "service backup db", "No space left")?;
        run(&skep, "service update -d --backup-keep 1 db")?;
        wait::until("room for a backup", || run(&skep, "service backup db"))?;
    }
    run(&skep, "service backup --prune db")?;
    ensure!(lab.logs().contains("removing a backup: its series has enough newer ones"));

    shell(node, &format!("mount -o remount,size=40m {DISK}"))?;
    fill(8)?;
    refused(&skep, "service backup db", "--backup-pause long")?;
    run(&skep, "service update -d --backup-pause long db")?;
    run(&skep, "service backup db")?;
    refused(&skep, "service restore db latest", "db is neither stopped nor restored")
}

/// An older node creates no repository in place of a missing one. After its upgrade, a dead lock has a way out.
pub(super) fn beside_0_4(lab: &Lab) -> Result<()> {
    let manager = lab.node(1);
    let home = lab.node(2);
    let skep = own(manager);
    restart_with(home, "SKEP_TEST_RELEASED_0_4")?;
    form(lab, 1)?;
    create_secret(manager, "key", "password-of-the-service")?;
    shell(home, &format!("mkdir {DISK}"))?;
    database(manager, home, &["--backup-to", DISK, "--backup-password-secret", "key", "--backup-check", "off"])?;
    run(&skep, "service backup db")?;
    shell(home, &format!("mv {DISK}/db /var/lib/aside"))?;
    refused(&skep, "service backup db", "although backups were written to it")?;
    shell(home, &format!("mv -T /var/lib/aside {DISK}/db"))?;
    run(&skep, "service backup db")?;
    run(&skep, "service restore db latest")?;
    refused(&skep, "service backup --unlock db", "upgrade it")?;

    restart_with(home, "SKEP_TEST_SKEP")?;
    all_ready(lab, 1)?;
    wait::until("a backup on the upgraded node", || run(&skep, "service backup --prune db"))?;
    // Restic locks the repository, and then blocks on this index file.
    let index = format!("{DISK}/db/index/{}", "0".repeat(64));
    let restic = format!("RESTIC_PASSWORD=password-of-the-service restic --no-cache -q -r {DISK}/db check");
    let is_locked = format!("timeout 60 sh -c 'until ls {DISK}/db/locks | grep -qv tmp; do sleep 0.1; done'");
    shell(home, &format!("mkfifo {index}; {restic} >/dev/null 2>&1 & {is_locked}; kill -9 $!; rm {index}"))?;
    ensure!(warnings(manager, &["service", "restore", "db", "latest"])?.contains("the repository is locked"));
    refused(&skep, "service backup db", "skep service backup --unlock db")?;
    run(&skep, "service backup --unlock db").map(drop)
}
