//! Tests of damaged records: the engine starts, keeps existing data, and loses only that file's content.

use crate::machine::{Machine, shell, spec, until};
use skep_engine::container::{ExtractOptions, RemoveOptions};
use skep_model::ErrorKind;
use skep_model::container::{ContainerInfo, ContainerStatus};
use skep_model::id::ContainerId;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

type Damage = fn(&Path);

/// Ways to damage a file: emptied, truncated, written by a newer version, corrupted, unreadable.
const DAMAGES: [Damage; 5] = [
    |path| fs::write(path, "").unwrap(),
    |path| {
        let whole = fs::read(path).unwrap();
        fs::write(path, &whole[..whole.len() / 2]).unwrap();
    },
    |path| {
        let text = fs::read_to_string(path).unwrap();
        let word =
            text.replacen("\"status\":\"", "\"status\":\"future-", 1).replacen("\"scope\":\"", "\"scope\":\"new-", 1);
        fs::write(path, word).unwrap();
    },
    |path| {
        let mut bytes = fs::read(path).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle..middle + 16].copy_from_slice(b"\x9c\x01\xf2%\x0b\xe7\x88\xff\x00k\xd1\"\x97\xaa\x1f\xc4");
        fs::write(path, bytes).unwrap();
    },
    |path| {
        fs::remove_file(path).unwrap();
        fs::create_dir(path).unwrap();
    },
];

fn record_of(machine: &Machine, id: &ContainerId) -> PathBuf {
    machine.config.data_root.join("containers").join(&id.0).join("container.json")
}

/// Removes the backup record that is used after a power cut.
fn forget_acknowledged(record: &Path) {
    fs::remove_file(record.with_file_name("container.json.acknowledged")).unwrap_or_default();
}

/// Creates a container with an anonymous and a named volume, and writes data to each and to its own layer.
async fn precious(machine: &Machine) -> Arc<ContainerInfo> {
    let mut wanted = shell("echo precious > /data/x; echo precious > /anon/x; echo precious > /own; sleep 1000");
    wanted.name = "db".into();
    wanted.host.network_mode = "bridge".into();
    wanted.host.binds = vec!["store:/data".into()];
    wanted.config.volumes.insert("/anon".into());
    let id = machine.start(wanted).await;
    let info = machine.engine.inspect_container(&id.0).unwrap();
    until(|| Path::new(&info.upper_dir).join("own").exists()).await;
    info
}

fn is_whole(machine: &Machine, before: &ContainerInfo) {
    assert!(Path::new(&format!("/proc/{}", before.state.pid)).exists(), "its process");
    let places = before.mounts.iter().map(|point| Path::new(&point.source).join("x"));
    for place in places.chain([Path::new(&before.upper_dir).join("own")]) {
        assert_eq!(fs::read_to_string(&place).unwrap(), "precious\n", "{}", place.display());
    }
    assert!(machine.run_dir(&before.id).exists());
    assert!(machine.engine.images().resolve("busybox").is_ok());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_container_outlives_its_record() {
    let mut machine = Machine::new().await;
    let before = precious(&machine).await;
    let endpoints = machine.network.last_connect.lock().unwrap().clone().unwrap().endpoints;
    let record = record_of(&machine, &before.id);
    let whole = fs::read(&record).unwrap();
    for damage in DAMAGES {
        machine.engine.shutdown().await;
        forget_acknowledged(&record);
        damage(&record);
        machine.reopen().await;
        is_whole(&machine, &before);
        let found = machine.engine.list_containers().into_iter().find(|info| info.id == before.id).unwrap();
        assert!(found.unreadable.as_ref().unwrap().reason.contains("container.json cannot be read"), "{found:?}");
        assert_eq!((found.state.status, found.state.pid), (ContainerStatus::Running, before.state.pid));
        let wanted = machine.network.last_sync.lock().unwrap().clone().unwrap();
        let addresses = |all: &[skep_model::network_state::DesiredEndpoint]| {
            all.iter().map(|e| e.addresses.clone()).collect::<Vec<_>>()
        };
        assert_eq!(addresses(&wanted.endpoints), addresses(&endpoints), "its network");
        for refused in [
            machine.engine.stop_container(&before.id.0, Some(0), None).await,
            machine.engine.rename_container(&before.id.0, "other").await,
            machine.engine.remove_container(&before.id.0, RemoveOptions::default()).await,
            machine.engine.remove_container(&before.id.0, RemoveOptions { volumes: true, force: false }).await,
        ] {
            let error = refused.unwrap_err();
            assert!(error.message.contains("remove the container with `rm --force`"), "{error}");
        }
        for volume in machine.engine.volume_list() {
            assert!(machine.engine.volume_remove(&volume.name, false).await.is_err(), "{volume:?}");
        }
        assert!(machine.engine.image_remove("busybox", false).await.is_err());
        is_whole(&machine, &before);
        machine.engine.shutdown().await;
        if record.is_dir() {
            fs::remove_dir(&record).unwrap();
        }
        fs::write(&record, &whole).unwrap();
        machine.reopen().await;
        assert_eq!(machine.exec(&before.id, &["cat", "/own"]).await, (0, "precious\n".into()), "it is as before");
    }
    machine.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn force_removes_what_cannot_be_read_and_leaves_nothing() {
    let mut machine = Machine::new().await;
    let before = precious(&machine).await;
    let lost = precious_stopped(&machine).await;
    machine.engine.shutdown().await;
    for id in [&before.id, &lost] {
        forget_acknowledged(&record_of(&machine, id));
    }
    fs::write(record_of(&machine, &before.id), "").unwrap();
    fs::remove_file(record_of(&machine, &lost)).unwrap();
    machine.reopen().await;
    let found = machine.engine.inspect_container(&lost.0).unwrap();
    assert_eq!(found.state.status, ContainerStatus::Dead);
    assert!(found.unreadable.as_ref().unwrap().reason.contains("it is missing"));
    machine.engine.remove_container(&lost.0, RemoveOptions { force: true, volumes: false }).await.unwrap();
    machine.engine.remove_container(&before.id.0, RemoveOptions { force: true, volumes: true }).await.unwrap();
    assert_eq!(machine.engine.inspect_container(&before.id.0).unwrap_err().kind, ErrorKind::NotFound);
    machine.nothing_remains(&before.id).await;
    let volumes: Vec<String> = machine.engine.volume_list().into_iter().map(|volume| volume.name).collect();
    assert_eq!(volumes, ["store"], "a named volume stays");
    machine.close().await;
}

async fn precious_stopped(machine: &Machine) -> ContainerId {
    let id = machine.start(shell("echo precious > /own")).await;
    machine.exit_of(&id).await;
    id
}

#[tokio::test(flavor = "multi_thread")]
async fn what_was_never_made_whole_is_removed() {
    let mut machine = Machine::new().await;
    let (id, _) = machine.engine.create_container(spec(&["true"])).await.unwrap();
    machine.engine.shutdown().await;
    forget_acknowledged(&record_of(&machine, &id));
    fs::remove_file(record_of(&machine, &id)).unwrap();
    machine.reopen().await;
    assert!(machine.engine.list_containers().is_empty());
    machine.nothing_remains(&id).await;
    machine.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn control_groups_of_other_daemons_stay() {
    let mut machine = Machine::new().await;
    let (id, _) = machine.engine.create_container(spec(&["true"])).await.unwrap();
    let parent = machine.config.cgroup_parent.trim_matches('/').to_owned();
    let groups = |id: &str| -> Vec<PathBuf> {
        machine.engine.kernel_features().cgroup_mount_points().iter().map(|root| root.join(&parent).join(id)).collect()
    };
    let own = groups(&id.0);
    let foreign = groups(&"ab".repeat(32));
    for group in own.iter().chain(&foreign) {
        // Some of these directories are not cgroup hierarchies.
        let _ = fs::create_dir_all(group);
    }
    let made = foreign.iter().filter(|group| group.exists()).count();
    machine.engine.shutdown().await;
    machine.reopen().await;
    assert!(made > 0 && own.iter().all(|group| !group.exists()));
    assert_eq!(foreign.iter().filter(|group| group.exists()).count(), made);
    foreign.iter().for_each(|group| drop(fs::remove_dir(group)));
    machine.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_damaged_file_stops_nothing_else() {
    let mut machine = Machine::new().await;
    let before = precious(&machine).await;
    let data = machine.config.data_root.clone();
    let layer = Path::new(&before.lower_dir).parent().unwrap().join("layer.json");
    let files = [
        data.join("image/repositories.json"),
        layer,
        data.join("volumes/store/volume.json"),
        data.join("network/networks.json"),
    ];
    for file in &files {
        for damage in DAMAGES {
            machine.engine.shutdown().await;
            damage(file);
            machine.reopen().await;
            is_whole_by_id(&machine, &before).await;
        }
    }
    machine.close().await;
}

/// Checks that the container and its image are intact, although names may be lost.
async fn is_whole_by_id(machine: &Machine, before: &ContainerInfo) {
    assert_eq!(machine.exec(&before.id, &["cat", "/data/x"]).await, (0, "precious\n".into()));
    let mut again = shell("cat /data/x");
    again.config.image.clone_from(&before.image_id);
    again.host.binds = vec!["store:/data".into()];
    assert_eq!(machine.run(again).await.1, "precious\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_can_be_emptied() {
    let mut machine = Machine::with_disk(Some("16m")).await;
    let mut wanted = shell("dd if=/dev/zero of=/big bs=64k 2>/dev/null; sleep 1000");
    wanted.config.volumes.insert("/anon".into());
    let id = machine.start(wanted).await;
    let disk = machine.config.data_root.clone();
    until(|| nix::sys::statvfs::statvfs(&disk).unwrap().blocks_available() == 0).await;
    machine.engine.shutdown().await;
    machine.reopen().await;
    assert!(machine.engine.inspect_container(&id.0).unwrap().state.status.is_running());
    // The disk is completely full.
    let before = fs::read(disk.join("image/repositories.json")).unwrap().len();
    machine.engine.image_remove("busybox", false).await.unwrap_err();
    machine.engine.images().tag("busybox", "a-name-that-needs-room").unwrap_err();
    assert_eq!(fs::read(disk.join("image/repositories.json")).unwrap().len(), before);
    machine.engine.remove_container(&id.0, RemoveOptions { force: true, volumes: false }).await.unwrap();
    assert_eq!(machine.engine.volume_list().len(), 1, "its volume stays, as nobody asked for more");
    fill(&disk);
    machine.engine.image_remove("busybox", false).await.unwrap();
    assert!(fs::read_dir(disk.join("image/layers")).unwrap().next().is_none());
    fs::remove_file(disk.join("filler")).unwrap();
    crate::machine::import_busybox(&machine.engine).await;
    machine.reopen().await;
    assert_eq!(machine.run(shell("echo fine")).await.1, "fine\n");
    machine.close().await;
}

fn fill(disk: &Path) {
    let mut filler = fs::File::create(disk.join("filler")).unwrap();
    while std::io::Write::write_all(&mut filler, &[1; 4096]).is_ok() {}
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_to_a_stopped_container_make_its_start_wait() {
    let machine = Machine::new().await;
    let (id, _) = machine.engine.create_container(shell("cat /late")).await.unwrap();
    let (stdout, _) = machine.output_of(&id).await;
    let (reader, mut writer) = tokio::io::duplex(64);
    let reader = tokio::io::BufReader::new(reader);
    let engine = machine.engine.clone();
    let name = id.0.clone();
    let copy =
        tokio::spawn(async move { engine.copy_to_container(&name, "/", reader, ExtractOptions::default()).await });
    let mut header = tar::Header::new_gnu();
    header.set_path("late").unwrap();
    header.set_size(5);
    header.set_mode(0o644);
    header.set_cksum();
    tokio::io::AsyncWriteExt::write_all(&mut writer, header.as_bytes()).await.unwrap();
    let mut start = Box::pin(machine.engine.start_container(&id.0));
    assert!(futures_util::poll!(&mut start).is_pending());
    let mut content = b"late\n".to_vec();
    content.resize(512 + 1024, 0);
    tokio::io::AsyncWriteExt::write_all(&mut writer, &content).await.unwrap();
    drop(writer);
    copy.await.unwrap().unwrap();
    start.await.unwrap();
    assert_eq!(stdout.await.unwrap(), "late\n");
    machine.close().await;
}
