//! Tests of a data root that was moved or copied while the engine was down.

use crate::machine::{Machine, shell, until};
use skep_model::container::{ContainerStatus, Mount, MountKind, RestartMode};
use std::fs;
use std::path::PathBuf;
use std::process::Command;

/// Moves or copies the data root with `command` and opens it there. Returns the old path.
async fn relocate(machine: &mut Machine, command: &mut Command) -> PathBuf {
    machine.engine.shutdown().await;
    let old = machine.config.data_root.clone();
    machine.config.data_root.set_file_name("elsewhere");
    assert!(command.arg(&old).arg(&machine.config.data_root).status().unwrap().success());
    machine.reopen().await;
    old
}

#[tokio::test(flavor = "multi_thread")]
async fn containers_and_volumes_work_in_a_moved_data_root() {
    let mut machine = Machine::new().await;
    let mut owner = shell("mkdir /named/part");
    owner.name = "owner".into();
    owner.host.binds = vec!["named:/named".into()];
    assert_eq!(Box::pin(machine.run(owner)).await.0, 0);

    let mount = |kind, source: &str, target: &str| Mount {
        kind,
        source: source.into(),
        target: target.into(),
        ..Mount::default()
    };
    let mut user = shell("echo -n s >>/part/f; echo -n a >>/own/f; cat /named/part/f /own/f /image/data/from-image");
    user.host.volumes_from = vec!["owner".into()];
    user.host.mounts = vec![
        Mount { volume_subpath: "part".into(), ..mount(MountKind::Volume, "named", "/part") },
        mount(MountKind::Volume, "", "/own"),
        mount(MountKind::Image, "busybox", "/image"),
    ];
    let id = Box::pin(machine.start(user)).await;
    assert_eq!(machine.exit_of(&id).await, 0);

    let old = relocate(&mut machine, &mut Command::new("mv")).await;
    machine.engine.start_container(&id.0).await.unwrap();
    assert_eq!(machine.exit_of(&id).await, 0);
    assert_eq!(machine.log_of(&id).await, "sacontent\nssaacontent\n");
    let shown = format!("{:?} {:?}", machine.engine.list_containers(), machine.engine.volume_list());
    let stored = fs::read_to_string(machine.config.data_root.join("volumes/named/volume.json")).unwrap();
    for text in [shown, stored] {
        assert!(!text.contains(old.to_str().unwrap()), "{text}");
    }
    assert!(!old.exists());
    machine.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copied_data_root_reaches_the_original_only_through_the_users_own_binds() {
    let mut machine = Machine::new().await;
    let original = machine.config.data_root.join("volumes/named/_data");
    let mut spec = shell("echo -n x >>/named/f; sleep 100");
    spec.host.binds = vec!["named:/named".into(), format!("{}:/bound", original.display())];
    spec.host.restart_policy.mode = RestartMode::Always;
    let id = Box::pin(machine.start(spec)).await;
    until(|| fs::read(original.join("f")).is_ok_and(|text| text == b"x")).await;
    machine.engine.stop_container(&id.0, Some(0), None).await.unwrap();

    relocate(&mut machine, Command::new("cp").arg("-a")).await;
    let copy = machine.config.data_root.join("volumes/named/_data/f");
    until(|| fs::read(&copy).unwrap() == b"xx").await;
    until(|| machine.engine.inspect_container(&id.0).unwrap().state.status == ContainerStatus::Running).await;
    assert_eq!(machine.exec(&id, &["cat", "/bound/f"]).await, (0, "x".into()));
    machine.close().await;
}
