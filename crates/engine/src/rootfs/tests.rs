use super::*;
use rustix::fs::FileType;
use rustix::fs::Mode;
use skep_fs::overlay_mount::mount_layers;
use std::os::fd::AsFd;

fn write(path: PathBuf, content: &str) {
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(path, content).unwrap();
}

struct Scratch {
    dir: tempfile::TempDir,
}

impl Scratch {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path().join("low/etc/keep"), "low");
        write(dir.path().join("low/etc/gone"), "low");
        write(dir.path().join("low/dir/old"), "low");
        write(dir.path().join("high/etc/high"), "high");
        Self { dir }
    }

    fn lower(&self) -> Vec<PathBuf> {
        vec![self.dir.path().join("high"), self.dir.path().join("low")]
    }

    fn create(&self) -> OverlayDirs {
        OverlayDirs::create(self.dir.path(), "c1").unwrap()
    }
}

fn is_mounted(path: &Path) -> bool {
    let path = path.to_str().unwrap();
    std::fs::read_to_string("/proc/self/mountinfo").unwrap().contains(path)
}

#[test]
fn a_mount_shows_all_layers_and_writes_to_the_upper_one() {
    let scratch = Scratch::new();
    let rootfs = scratch.create();
    let seen = rootfs.with_mounted_rootfs(&scratch.lower(), |root| {
        std::fs::write(root.join("etc/new"), "new").unwrap();
        assert!(!is_mounted(&rootfs.merged), "nobody else sees the mount");
        Ok(std::fs::read_to_string(root.join("etc/high")).unwrap()
            + &std::fs::read_to_string(root.join("etc/keep")).unwrap())
    });
    assert_eq!(seen.unwrap(), "highlow");
    assert_eq!(std::fs::read_to_string(rootfs.upper.join("etc/new")).unwrap(), "new");
    assert_eq!(rootfs.writable_layer_size().unwrap(), 3);
    let failed: Result<()> = rootfs.with_mounted_rootfs(&scratch.lower(), |_| Err(Error::internal("no")));
    assert!(failed.is_err() && !is_mounted(&rootfs.merged));
    OverlayDirs::remove(scratch.dir.path(), "c1").unwrap();
    assert!(!rootfs.upper.exists());
    OverlayDirs::remove(scratch.dir.path(), "c1").unwrap();
}

#[test]
fn changes_are_listed_as_docker_does() {
    let scratch = Scratch::new();
    let rootfs = scratch.create();
    rootfs
        .with_mounted_rootfs(&scratch.lower(), |root| {
            std::fs::remove_file(root.join("etc/gone")).unwrap();
            std::fs::write(root.join("etc/keep"), "changed").unwrap();
            std::fs::write(root.join("etc/new"), "new").unwrap();
            std::fs::remove_dir_all(root.join("dir")).unwrap();
            std::fs::create_dir(root.join("dir")).unwrap();
            std::fs::write(root.join("dir/fresh"), "").unwrap();
            Ok(())
        })
        .unwrap();
    let changes = list_changes(&rootfs.upper, &scratch.lower()).unwrap();
    let lines: Vec<String> = changes.iter().map(|c| format!("{:?} {}", c.kind, c.path)).collect();
    assert_eq!(
        lines,
        [
            "Modified /dir",
            "Added /dir/fresh",
            "Deleted /dir/old",
            "Modified /etc",
            "Deleted /etc/gone",
            "Modified /etc/keep",
            "Added /etc/new",
        ]
    );
}

#[test]
fn a_deep_tree_is_compared_on_a_small_stack_and_a_path_beyond_the_limit_is_named() {
    let compare = |name: &str, depth: usize| {
        let upper = tempfile::tempdir().unwrap();
        let mut dir = dir_walk::open_root_dir(upper.path()).unwrap();
        for _ in 0..depth {
            rustix::fs::mkdirat(&dir, name, Mode::RWXU).unwrap();
            dir = dir_walk::open_dir_no_symlinks(dir.as_fd(), Path::new(name)).unwrap();
        }
        let root = upper.path().to_owned();
        let thread = std::thread::Builder::new().stack_size(128 * 1024);
        thread.spawn(move || list_changes(&root, &[])).unwrap().join().unwrap()
    };
    assert_eq!(compare("d", 500).unwrap().len(), 500);
    assert!(compare(&"d".repeat(200), 21).unwrap_err().to_string().contains("name too long"));
}

#[test]
fn many_layers_can_be_mounted() {
    let dir = tempfile::tempdir().unwrap();
    let lower: Vec<PathBuf> = (0..120).map(|n| dir.path().join(format!("{n}-{}", "x".repeat(100)))).collect();
    for (n, path) in lower.iter().enumerate() {
        write(path.join(n.to_string()), "");
    }
    let at = dir.path().join("at");
    std::fs::create_dir(&at).unwrap();
    let mounted = mount_layers(&lower, &at).unwrap();
    assert_eq!(std::fs::read_dir(mounted.path()).unwrap().count(), 120);
    drop(mounted);
    assert!(!is_mounted(&at));
    assert_eq!(std::fs::read_dir(mount_layers(&lower[..1], &at).unwrap().path()).unwrap().count(), 1);
}

#[test]
fn paths_with_separators_are_mounted() {
    let dir = tempfile::tempdir().unwrap();
    let scratch = dir.path().join("a:b,c\\d");
    write(scratch.join("low/file"), "x");
    let rootfs = OverlayDirs::create(&scratch, "c1").unwrap();
    let entries =
        rootfs.with_mounted_rootfs(&[scratch.join("low")], |root| Ok(std::fs::read_dir(root).unwrap().count()));
    assert_eq!(entries.unwrap(), 1);
}

#[test]
fn an_overlay_as_data_root_is_refused_with_a_reason() {
    let scratch = Scratch::new();
    let rootfs = scratch.create();
    let error = rootfs.with_mounted_rootfs(&scratch.lower(), |root| OverlayDirs::create(root, "c2")).unwrap_err();
    assert!(error.message.contains("is on overlayfs"), "{error}");
}

#[test]
fn whiteouts_of_nothing_are_no_change() {
    let scratch = Scratch::new();
    let rootfs = scratch.create();
    let gone = rootfs.upper.join("never");
    rustix::fs::mknodat(rustix::fs::CWD, gone, FileType::CharacterDevice, Mode::empty(), 0).unwrap();
    assert_eq!(list_changes(&rootfs.upper, &scratch.lower()).unwrap(), []);
}
