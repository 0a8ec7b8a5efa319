use super::names::name_after_path;
use super::{Deployed, layout, placement, project_path, specs};
use crate::cmd::local_files::LocalFileReader;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use skep_compose::{ComposeFileInput, DeployLoadOptions, LoadRequest, Refusals, Stack};
use std::collections::BTreeSet;
use std::fs;

/// Plans a checkout with `files` for one service with `volumes`. The `existing` volumes gain those of the plan.
fn plan(files: &[(&str, &str)], volumes: &str, existing: &mut BTreeSet<String>) -> Result<Stack, String> {
    let checkout = tempfile::tempdir().unwrap();
    let directory = checkout.path().join("shop");
    let compose = format!(
        "services:\n  app: {{image: app, volumes: {volumes}}}\nvolumes:\n  bound: {{driver_opts: {{o: bind, device: ./bound}}}}"
    );
    for (name, text) in files.iter().chain(&[("compose.yaml", compose.as_str())]) {
        fs::create_dir_all(directory.join(name).parent().unwrap()).unwrap();
        fs::write(directory.join(name), text).unwrap();
    }
    let request = LoadRequest {
        inputs: vec![ComposeFileInput { path: directory.join("compose.yaml"), text: None }],
        directory: directory.clone(),
        environment: [("HOME".into(), checkout.path().join("home").display().to_string())].into(),
        profiles: Vec::new(),
        interpolate: true,
        local: None,
    };
    let project = skep_compose::load_for_deploy(&request, &DeployLoadOptions::default(), &LocalFileReader).unwrap();
    let mut stack = project.to_stack("shop", &LocalFileReader).unwrap();
    let mounted = project.mounted_paths("shop").map_err(|error| error.to_string())?;
    let placed = layout::place_paths(
        "shop",
        project_path::list_project_paths(&project, &directory, &mounted, &stack, &BTreeSet::new()),
        existing,
    );
    existing.extend(placed.iter().filter_map(|one| Some(one.volume.as_ref()?.name.clone())));
    let mut refusals = Refusals::default();
    specs::mount_project_paths("shop", &mut stack, &placed, &Deployed::new(), &mut refusals);
    refusals.into_result().map(|()| stack).map_err(|error| error.to_string())
}

/// Describes each mount as `TARGET KIND PATH-OF-VOLUME SUBPATH`.
fn mounts(files: &[(&str, &str)], volumes: &str, existing: &mut BTreeSet<String>) -> Vec<String> {
    let container = plan(files, volumes, existing).unwrap().services[0].spec.container_mut().clone();
    let mut lines = Vec::new();
    for (target, kind) in skep_model::project_paths::labelled_paths(&container.labels) {
        let options =
            container.mounts.iter().find(|mount| mount.target == target).and_then(|it| it.volume_options.as_ref());
        let place = options.map(|options| format!("{} {}", options.labels["skep-path"], options.subpath));
        lines.push(format!("{target} {} {}", kind.name(), place.unwrap_or_default()).trim().to_owned());
    }
    lines
}

#[test]
fn the_names_of_volumes_never_change() {
    assert_eq!(name_after_path("shop", "./db/data"), "shop_db-data-7c462e11");
}

#[test]
fn every_writable_path_is_in_a_volume() {
    let files = [("a.conf", "a"), ("db/init.sql", "b"), ("db/rows/.gitkeep", ""), ("app.sqlite", "")];
    let volumes = "['./a.conf:/a:ro', './db/init.sql:/b', './db/rows/:/c', './app.sqlite:/d', '../x:/e', '~/x:/f', 'bound:/g', '/srv:/h']";
    assert_eq!(
        mounts(&files, volumes, &mut BTreeSet::new()),
        [
            "/a files",
            "/b merged ./db/init.sql content",
            "/c data ./db/rows",
            "/d data ./app.sqlite content",
            "/e data ../x",
            "/f data ~/x",
            "/g data ./bound"
        ]
    );
}

#[test]
fn nested_paths_see_the_same_data_also_when_mounts_come_and_go() {
    let existing = &mut BTreeSet::new();
    assert_eq!(mounts(&[], "['./data:/a', './data/x:/b']", existing), ["/a data ./data", "/b data ./data x"]);
    assert_eq!(mounts(&[], "['./data/x:/b']", existing), ["/b data ./data x"]);
    assert_eq!(
        mounts(&[], "['.:/app', './data:/a']", existing),
        ["/a data ./data", "/app merged . content", "/app/data data ./data"]
    );
}

#[test]
fn a_directory_shows_the_volumes_at_every_depth() {
    let volumes = "['.:/all:ro', './public:/a', './public/system:/b']";
    let found = mounts(&[("public/page", "1")], volumes, &mut BTreeSet::new());
    assert!(found.contains(&"/all/public/system data ./public/system".to_owned()), "{found:?}");
}

#[test]
fn another_checkout_gets_the_same_volumes() {
    let existing = &mut BTreeSet::new();
    let volumes = "['./state:/a', './acme.json:/b']";
    mounts(&[("acme.json", "")], volumes, existing);
    assert_eq!(mounts(&[("state/row", "1")], volumes, existing), ["/a data ./state", "/b data ./acme.json content"]);
    let chosen = "['./state:/a'], x-skep: {paths: {/a: merged}}";
    assert_eq!(mounts(&[("state/row", "1")], chosen, existing), ["/a merged ./state"]);
}

#[test]
fn equal_files_make_equal_secrets_and_too_many_are_refused() {
    let secret = |text: &str| {
        plan(&[("site/page", text)], "['./site:/a:ro']", &mut BTreeSet::new())
            .map(|stack| stack.secrets[0].body.data.clone())
    };
    assert_eq!(secret("one"), secret("one"));
    assert_ne!(secret("one"), secret("two"));
    assert!(secret(&"x".repeat(20_000_001)).unwrap_err().contains("with build:"));
}

#[test]
fn read_only_files_have_the_mount_points_and_working_directories_of_each_service() {
    let services = "['./www:/www:ro', './one.conf:/www/etc/new.conf:ro', '/www/cache', '/www/cache/deeper']}
  plain: {image: app, volumes: ['./www:/srv:ro'], working_dir: /srv/run}
  other: {image: app, volumes: ['./www:/run/secrets:ro', './one.conf:/run/secrets/page:ro'], secrets: [key]}
secrets: {key: {file: one.conf}";
    let stack = plan(&[("www/page", "text"), ("one.conf", "1")], services, &mut BTreeSet::new()).unwrap();
    let piece = stack.secrets.iter().find(|secret| secret.name.starts_with("shop_www")).unwrap();
    let bytes = STANDARD.decode(piece.body.data.as_ref().unwrap()).unwrap();
    let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(bytes.as_slice()));
    let describe = |entry: tar::Entry<'_, _>| {
        let size = if entry.header().entry_type().is_dir() { "/".to_owned() } else { format!(" {}", entry.size()) };
        format!("{}{size}", entry.path().unwrap().strip_prefix("content").unwrap().display())
    };
    let entries: Vec<String> = archive.entries().unwrap().map(Result::unwrap).map(describe).collect();
    assert_eq!(entries, ["/", "cache/", "etc/", "etc/new.conf 0", "key 0", "page 4", "run/"]);
    let in_conflict = services.replace("/srv/run", "/srv/key");
    let error = plan(&[("www/page", "text"), ("one.conf", "1")], &in_conflict, &mut BTreeSet::new()).unwrap_err();
    assert!(error.contains("a file at key"), "{error}");
}

#[test]
fn a_mount_point_below_a_link_lies_where_the_link_leads() {
    let root = tempfile::tempdir().unwrap();
    fs::create_dir(root.path().join("pkg")).unwrap();
    std::os::unix::fs::symlink("pkg", root.path().join("lib")).unwrap();
    std::os::unix::fs::symlink("..", root.path().join("out")).unwrap();
    let follow = |inside: &str| super::mount_points::follow_links_inside(root.path(), inside.as_ref());
    assert_eq!(
        [follow("lib/shared"), follow("lib"), follow("out/x")],
        ["pkg/shared", "pkg", "out/x"].map(std::path::PathBuf::from)
    );
}

#[test]
fn ignored_files_and_untracked_uploads_may_be_the_apps() {
    let checkout = tempfile::tempdir().unwrap();
    let root = checkout.path();
    let files =
        [("new.conf", false), ("data/seed", false), ("data/upload", true), ("users.json", true), ("cache/a", true)];
    for (name, _) in files {
        fs::create_dir_all(root.join(name).parent().unwrap()).unwrap();
        fs::write(root.join(name), "text").unwrap();
    }
    fs::write(root.join(".gitignore"), "users.json\ncache\n").unwrap();
    for arguments in [["init", "-q"], ["add", "data/seed"]] {
        assert!(std::process::Command::new("git").current_dir(root).args(arguments).status().unwrap().success());
    }
    let origins = super::survey::Origins::survey(root);
    for (name, expected) in files {
        assert_eq!(origins.may_be_written_by_app(name.as_ref()), expected, "{name}");
    }
}

#[test]
fn a_reader_of_the_socket_can_look_up_its_port_and_learns_the_names_of_tasks() {
    let reader = "['/var/run/docker.sock:/s'], ports: ['9092', '81:80', '127.0.0.1::82'], command: reload front";
    let services = format!("{reader}}}\n  web: {{image: web, container_name: front");
    let mut stack = plan(&[], &services, &mut BTreeSet::new()).unwrap();
    assert!(placement::prepare_socket_readers(&mut stack)[0].ends_with("name=shop_web"));
    let ports =
        stack.services.iter().flat_map(|service| &service.spec.endpoint_spec).flat_map(|endpoint| &endpoint.ports);
    let on_node: Vec<_> = ports.filter(|port| port.publish_mode == "host").map(|port| port.target_port).collect();
    assert_eq!(on_node, [9092]);
}
