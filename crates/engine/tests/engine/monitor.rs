//! Tests of the monitor, the small program that a container's shim executes.

use crate::machine::{Machine, shell, spec, until};
use skep_engine::container::AttachOptions;
use std::fs;
use std::os::unix::fs::MetadataExt;

/// The limit on an idle shim's private memory. The monitor uses about half of this; the `skep` binary would use twice
/// as much.
const OWN_KIB_MAX: u64 = 160;

#[tokio::test(flavor = "multi_thread")]
async fn shims_of_running_containers_share_one_small_program() {
    let machine = Machine::new().await;
    let mut programs = Vec::new();
    for _ in 0..2 {
        let id = machine.start(spec(&["sleep", "1000"])).await;
        let shim = format!("/proc/{}", machine.shim_of(&id));
        let read = |name: &str| fs::read_to_string(format!("{shim}/{name}")).unwrap();
        until(|| read("maps").contains("memfd:skep-monitor") && read("comm") == "skep-shim\n").await;
        let maps = read("maps");
        assert!(maps.lines().all(|line| !line.contains('/') || line.contains("memfd:skep-monitor")), "{maps}");
        let memory = read("smaps_rollup");
        let own = memory.lines().find_map(|line| line.strip_prefix("Anonymous:")?.trim().strip_suffix(" kB"));
        assert!(own.unwrap().parse::<u64>().unwrap() <= OWN_KIB_MAX, "{memory}");
        assert_eq!(read("cmdline"), format!("skep\0shim\0{}\0", machine.run_dir(&id).display()));
        programs.push(fs::metadata(format!("{shim}/exe")).unwrap().ino());
        assert_eq!(machine.exec(&id, &["sh", "-c", "echo $(ls /proc/1/fd)"]).await, (0, "0 1 2\n".into()));
    }
    assert_eq!(programs[0], programs[1]);
    machine.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_keeps_its_streams_whether_or_not_the_monitor_can_be_executed() {
    let mut machine = Machine::new().await;
    for (monitor, complains) in [(skep_shim::MONITOR, false), (b"no program".as_slice(), true)] {
        machine.config.monitor = monitor;
        machine.reopen().await;
        let mut spec = shell("cat; exit 7");
        spec.config.open_stdin = true;
        spec.config.stdin_once = true;
        let (id, _) = machine.engine.create_container(spec).await.unwrap();
        let options = AttachOptions { stdin: true, stdout: true, stream: true, ..Default::default() };
        let mut attached = machine.engine.attach_to_container(&id.0, options).await.unwrap();
        let input = attached.input.take().unwrap();
        input.send("before\n".into()).await.unwrap();
        machine.engine.start_container(&id.0).await.unwrap();
        // Output is read only after the shim has executed the monitor.
        let mut text = attached.output.recv().await.unwrap().data.to_vec();
        let complaint = fs::read_to_string(machine.run_dir(&id).join("shim.err")).unwrap();
        assert_eq!(complaint.contains("cannot execute the monitor"), complains, "{complaint}");
        input.send("after\n".into()).await.unwrap();
        drop(input);
        while let Some(chunk) = attached.output.recv().await {
            text.extend_from_slice(&chunk.data);
        }
        assert_eq!(text, b"before\nafter\n");
        assert_eq!((machine.exit_of(&id).await, machine.log_of(&id).await), (7, "before\nafter\n".into()));
        machine.engine.remove_container(&id.0, Default::default()).await.unwrap();
    }
    machine.close().await;
}
