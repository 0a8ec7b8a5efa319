//! Tests backups whose destination is missing, replaced, locked or full.

use super::backup_repositories::create_secret;
use super::backups::{VOLUMES, database, put_volumes_on};
use super::common::{form, own, refused, run, shell, warnings};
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
    run(&skep, "service backups --check db").map(drop)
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
