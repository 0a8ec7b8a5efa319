//! Tests of volumes that need mounting: mounted for the first container and unmounted after the last, even across
//! engine restarts.

use crate::machine::{Machine, shell, until};
use serde_json::{Value, json};
use skep_engine::container::RemoveOptions;
use skep_engine::volume::VolumeTransferOptions;
use skep_model::ErrorKind;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};

fn options(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect()
}

fn mounted_below(path: &Path) -> usize {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
    mounts.lines().filter(|line| line.split(' ').nth(4).is_some_and(|point| Path::new(point).starts_with(path))).count()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_system_is_mounted_while_it_is_in_use() {
    let mut machine = Machine::new().await;
    let places = machine.config.exec_root.join("volumes");
    let wanted = options(&[("type", "tmpfs"), ("device", "tmpfs"), ("o", "size=1m,nosuid")]);
    machine.engine.volume_create("fast", "local", wanted, BTreeMap::new()).await.unwrap();
    assert_eq!(mounted_below(&places), 0);
    let mut holder = shell("trap 'exit 0' TERM; touch /fast/one; while true; do sleep 0.1; done");
    holder.host.binds = vec!["fast:/fast".into()];
    let id = machine.start(holder.clone()).await;
    until(|| places.join("fast/fs/one").exists()).await;
    let mut reader = shell("ls /fast; grep ' /fast ' /proc/mounts");
    reader.host.binds = vec!["fast:/fast".into()];
    let (_, seen, _) = machine.run(reader).await;
    assert!(seen.starts_with("one\n") && seen.contains("size=1024k"), "{seen}");
    // After a simulated `kill -9`, the container and its volume keep working.
    machine.reopen().await;
    assert_eq!(mounted_below(&places), 1);
    assert_eq!(machine.exec(&id, &["ls", "/fast"]).await, (0, "one\n".to_owned()));
    machine.engine.stop_container(&id.0, None, None).await.unwrap();
    // The previous engine still exists in this process and may be the one that unmounts.
    until(|| mounted_below(&places) == 0).await;
    machine.engine.remove_container(&id.0, RemoveOptions::default()).await.unwrap();
    machine.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_volume_that_was_replaced_during_its_move_is_not_sent() {
    let machine = Machine::new().await;
    let engine = &machine.engine;
    let create = async || {
        engine.volume_create("data", "local", BTreeMap::new(), BTreeMap::new()).await.unwrap();
        engine.volume_inspect("data").await.unwrap().created
    };
    let original = create().await;
    engine.volume_remove("data", false).await.unwrap();
    let replacement = create().await;
    let pass = VolumeTransferOptions { move_id: "move".into(), is_last: true, has_no_sparse_limit: true };
    let refused = engine.send_moving_volume_data("data", pass.clone(), Some(original)).await.err().unwrap();
    assert_eq!(refused.kind, ErrorKind::Conflict, "{refused}");
    let mut stream = engine.send_moving_volume_data("data", pass, Some(replacement)).await.unwrap();
    assert!(stream.read_to_end(&mut Vec::new()).await.unwrap() > 0);
    machine.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_crash_left_mounted_is_unmounted_at_the_next_start() {
    let mut machine = Machine::new().await;
    let place = machine.config.exec_root.join("volumes/fast");
    let wanted = options(&[("type", "tmpfs"), ("device", "tmpfs")]);
    machine.engine.volume_create("fast", "local", wanted, BTreeMap::new()).await.unwrap();
    std::fs::create_dir_all(place.join("fs")).unwrap();
    std::fs::create_dir_all(place.join("users")).unwrap();
    std::fs::write(place.join("users").join("f".repeat(64)), "").unwrap();
    let mount = |at: &Path| nix::mount::mount(Some("x"), at, Some("tmpfs"), nix::mount::MsFlags::empty(), None::<&str>);
    mount(&place.join("fs")).unwrap();
    machine.reopen().await;
    assert_eq!(mounted_below(&place), 0);
    assert!(!place.exists());
    machine.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_volume_that_cannot_be_mounted_says_why_and_leaves_nothing() {
    let machine = Machine::new().await;
    let places = machine.config.exec_root.join("volumes");
    let wanted = options(&[("type", "nosuchfs"), ("device", "x"), ("o", "password=hush")]);
    machine.engine.volume_create("odd", "local", wanted, BTreeMap::new()).await.unwrap();
    let mut spec = shell("true");
    spec.host.binds = vec!["odd:/odd".into()];
    let (id, _) = machine.engine.create_container(spec).await.unwrap();
    let error = machine.engine.start_container(&id.0).await.unwrap_err();
    assert!(error.message.contains("no file system \"nosuchfs\"") && !error.message.contains("hush"), "{error}");
    assert_eq!(std::fs::read_dir(places).unwrap().count(), 0);
    machine.close().await;
}

/// A mock volume plugin that records its calls.
#[derive(Default)]
struct MockPlugin {
    volumes: Mutex<BTreeMap<String, Value>>,
    calls: Mutex<Vec<String>>,
    directory: PathBuf,
}

impl MockPlugin {
    fn start(socket: &Path, directory: PathBuf) -> Arc<Self> {
        std::fs::create_dir_all(socket.parent().unwrap()).unwrap();
        let listener = UnixListener::bind(socket).unwrap();
        let shelf = Arc::new(Self { directory, ..Self::default() });
        let served = shelf.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(served.clone().serve(stream));
            }
        });
        shelf
    }

    async fn serve(self: Arc<Self>, stream: UnixStream) {
        let mut stream = BufReader::new(stream);
        let mut first = String::new();
        let mut length = 0;
        stream.read_line(&mut first).await.unwrap();
        loop {
            let mut line = String::new();
            stream.read_line(&mut line).await.unwrap();
            if let Some(value) = line.to_ascii_lowercase().strip_prefix("content-length:") {
                length = value.trim().parse().unwrap();
            }
            if line.trim().is_empty() {
                break;
            }
        }
        let mut body = vec![0; length];
        stream.read_exact(&mut body).await.unwrap();
        let answer = self.answer(first.split(' ').nth(1).unwrap(), &serde_json::from_slice(&body).unwrap()).to_string();
        let head = format!("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {}\r\n\r\n", answer.len());
        stream.write_all((head + &answer).as_bytes()).await.unwrap();
    }

    fn answer(&self, method: &str, body: &Value) -> Value {
        let name = body["Name"].as_str().unwrap_or_default().to_owned();
        let method = method.trim_start_matches("/VolumeDriver.");
        if matches!(method, "Create" | "Remove" | "Mount" | "Unmount") {
            self.calls.lock().unwrap().push(format!("{method} {name}"));
        }
        let mut volumes = self.volumes.lock().unwrap();
        let place = self.directory.join(&name);
        match method {
            "/Plugin.Activate" => json!({"Implements": ["VolumeDriver"]}),
            "Create" if body["Opts"]["colour"] == "pink" => json!({"Err": "no pink volumes"}),
            "Create" => {
                std::fs::create_dir_all(&place).unwrap();
                volumes.insert(name.clone(), json!({"Name": name, "Mountpoint": place}));
                json!({"Err": ""})
            }
            "Remove" => match volumes.remove(&name) {
                Some(_) => json!({}),
                None => json!({"Err": "no such volume"}),
            },
            "Mount" => json!({"Mountpoint": place}),
            "Get" => volumes.get(&name).map_or_else(|| json!({"Err": "no such volume"}), |one| json!({"Volume": one})),
            "List" => json!({"Volumes": volumes.values().collect::<Vec<_>>()}),
            "Capabilities" => json!({"Capabilities": {"Scope": "global"}}),
            _ => json!({}),
        }
    }

    fn calls(&self) -> Vec<String> {
        std::mem::take(&mut *self.calls.lock().unwrap())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_plugin_is_asked_once_for_all_users_and_notified_when_the_last_is_gone() {
    let mut machine = Machine::new().await;
    let directory = machine.config.data_root.join("shelf");
    let shelf = MockPlugin::start(&machine.config.exec_root.join("plugins/shelf.sock"), directory.clone());
    let create = |name: &'static str, colour| {
        machine.engine.volume_create(name, "shelf", options(&[("colour", colour)]), BTreeMap::new())
    };
    let error = create("bad", "pink").await.unwrap_err();
    assert_eq!(error.message, "create bad: VolumeDriver.Create: no pink volumes");
    let volume = create("books", "blue").await.unwrap();
    assert_eq!((volume.driver.as_str(), volume.global), ("shelf", true));
    assert_eq!(shelf.calls(), ["Create bad", "Create books"]);

    let mut holder = shell("trap 'exit 0' TERM; while true; do sleep 0.1; done");
    holder.host.binds = vec!["books:/books".into()];
    let first = machine.start(holder.clone()).await;
    let second = machine.start(holder).await;
    assert_eq!(shelf.calls(), ["Mount books"]);
    assert_eq!(machine.exec(&first, &["touch", "/books/one"]).await.0, 0);
    assert!(directory.join("books/one").exists());
    machine.reopen().await;
    machine.engine.stop_container(&first.0, None, None).await.unwrap();
    assert!(shelf.calls().is_empty());
    let error = machine.engine.volume_remove("books", false).await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::Conflict);
    machine.engine.stop_container(&second.0, None, None).await.unwrap();
    until(|| shelf.calls.lock().unwrap().len() == 1).await;
    assert_eq!(shelf.calls(), ["Unmount books"]);

    // A volume known only to the plugin works like any other.
    shelf.answer("/VolumeDriver.Create", &json!({"Name": "found"}));
    let (all, warnings) = machine.engine.list_local_and_plugin_volumes().await;
    assert_eq!((all.len(), warnings.len()), (2, 0));
    assert_eq!(machine.engine.volume_inspect("found").await.unwrap().driver, "shelf");
    for id in [&first, &second] {
        machine.engine.remove_container(&id.0, RemoveOptions::default()).await.unwrap();
    }
    shelf.calls();
    machine.engine.volume_remove("books", false).await.unwrap();
    machine.engine.volume_remove("found", false).await.unwrap();
    assert_eq!(shelf.calls(), ["Remove books", "Remove found"]);
    machine.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_volume_that_its_plugin_removed_for_a_killed_engine_can_be_removed() {
    let machine = Machine::new().await;
    let shelf =
        MockPlugin::start(&machine.config.exec_root.join("plugins/shelf.sock"), machine.config.data_root.join("s"));
    machine.engine.volume_create("books", "shelf", BTreeMap::new(), BTreeMap::new()).await.unwrap();
    shelf.answer("/VolumeDriver.Remove", &json!({"Name": "books"}));
    machine.engine.volume_remove("books", false).await.unwrap();
    assert_eq!(machine.engine.volume_inspect("books").await.unwrap_err().kind, ErrorKind::NotFound);
    machine.close().await;
}
