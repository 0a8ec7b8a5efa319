use super::super::create;
use super::super::store::tests::tar_of;
use super::super::{NewImage, NewLayer};
use super::*;
use skep_model::Timestamp;
use skep_model::container::ContainerConfig;

const RUNNING: &str = "aaaaaaaaaaaaaaaaaaaa";

struct Scratch {
    _dir: tempfile::TempDir,
    store: Arc<ContentStore>,
    /// The ID of `one:latest`, which has an untagged child.
    one: String,
}

impl Scratch {
    fn new() -> Self {
        // Use tmpfs: these tests are about decisions, and every change is synced to disk.
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let store = Arc::new(ContentStore::open(dir.path().join("image")).unwrap());
        let tar = tar_of(&[("file", "content")]);
        let name = Some(create::parse_tag("one").unwrap());
        let config = ContainerConfig::default();
        let platform = super::super::manifest::Platform::parse("").unwrap();
        let one = create::import_rootfs_tar(
            &store,
            &tar[..],
            name,
            String::new(),
            (&config, &platform),
            Timestamp(1),
            Timestamp(1),
        )
        .unwrap();
        Self { _dir: dir, store, one }
    }

    fn tag(&self, name: &str) {
        let id = Digest::parse(&self.one).unwrap();
        self.store
            .update_index(|index| {
                index.set_reference(normalize_reference(ImageReference::parse(name)?), &id, Timestamp(2));
                Ok::<_, Error>(())
            })
            .unwrap();
    }

    fn child(&self, layer: Option<NewLayer>) -> String {
        let image = NewImage {
            parent: Some(self.one.clone()),
            platform: String::new(),
            layer,
            config: ContainerConfig::default(),
            created: Timestamp(3),
            created_by: "CMD x".into(),
            comment: String::new(),
            author: String::new(),
        };
        create::commit_image(&self.store, &image).unwrap()
    }

    fn remove(&self, name: &str, force: bool) -> Result<Vec<String>, String> {
        self.remove_used(name, force, &[])
    }

    fn remove_used(&self, name: &str, force: bool, containers: &[(&str, bool)]) -> Result<Vec<String>, String> {
        let in_use = |id: &str| {
            let used = containers.iter().map(|(id, running)| ((*id).to_owned(), *running));
            if id == self.one { used.collect() } else { Vec::new() }
        };
        let removed = remove_image_or_tag(&self.store, name, force, &in_use).map_err(|e| e.message)?;
        Ok(removed
            .into_iter()
            .map(|line| match line {
                UntaggedOrDeletedImage::Untagged(name) => format!("Untagged: {name}"),
                UntaggedOrDeletedImage::Deleted(id) => format!("Deleted: {id}"),
            })
            .collect())
    }

    fn short(&self) -> &str {
        &self.one[7..19]
    }
}

#[test]
fn the_last_name_takes_the_image_and_its_layers_with_it() {
    let scratch = Scratch::new();
    let layer = scratch.store.index().find("one").unwrap().chain[0].to_string();
    let lines = scratch.remove("one", false).unwrap();
    assert_eq!(
        lines,
        ["Untagged: one:latest".to_owned(), format!("Deleted: {}", scratch.one), format!("Deleted: {layer}")]
    );
    assert_eq!(scratch.remove("one", false), Err("No such image: one".into()));
}

#[test]
fn one_of_several_names_only_untags() {
    let scratch = Scratch::new();
    scratch.tag("two:1");
    assert_eq!(scratch.remove("one:latest", false).unwrap(), ["Untagged: one:latest"]);
    assert!(scratch.store.index().find("two:1").is_ok());
}

#[test]
fn digests_go_with_the_last_tag_of_their_repository() {
    let scratch = Scratch::new();
    let digest = format!("one@{}", Digest::compute(b"manifest"));
    scratch.tag(&digest);
    scratch.tag("two");
    let lines = scratch.remove("one", false).unwrap();
    assert_eq!(lines, ["Untagged: one:latest".to_owned(), format!("Untagged: {digest}")]);
}

#[test]
fn an_id_with_names_in_several_repositories_must_be_forced() {
    let scratch = Scratch::new();
    scratch.tag("two");
    let refusal = format!(
        "conflict: unable to delete {} (must be forced) - image is referenced in multiple repositories",
        scratch.short()
    );
    assert_eq!(scratch.remove(scratch.short(), false), Err(refusal));
    let lines = scratch.remove(&scratch.one, true).unwrap();
    assert_eq!(lines[..2], ["Untagged: one:latest", "Untagged: two:latest"]);
    assert_eq!(lines.len(), 4);
}

#[test]
fn a_used_image_keeps_its_last_name() {
    let scratch = Scratch::new();
    let refusal = format!(
        "conflict: unable to remove repository reference \"one\" (must force) - \
         container aaaaaaaaaaaa is using its referenced image {}",
        scratch.short()
    );
    assert_eq!(scratch.remove_used("one", false, &[(RUNNING, false)]), Err(refusal));
    // Force removes the name, but a running container's image stays.
    assert_eq!(scratch.remove_used("one", true, &[(RUNNING, true)]).unwrap(), ["Untagged: one:latest"]);
    assert!(scratch.store.index().find(&scratch.one).is_ok());
}

#[test]
fn a_running_container_cannot_be_overruled() {
    let scratch = Scratch::new();
    let refusal = format!(
        "conflict: unable to delete {} (cannot be forced) - image is being used by running container aaaaaaaaaaaa",
        scratch.short()
    );
    assert_eq!(scratch.remove_used(&scratch.one, true, &[(RUNNING, true)]), Err(refusal));
    let refusal = format!(
        "conflict: unable to delete {} (must be forced) - image is being used by stopped container aaaaaaaaaaaa",
        scratch.short()
    );
    assert_eq!(scratch.remove_used(&scratch.one, false, &[(RUNNING, false)]), Err(refusal));
}

#[test]
fn an_image_removed_by_force_keeps_its_layers_while_a_stopped_container_needs_them() {
    let scratch = Scratch::new();
    let lines = scratch.remove_used(&scratch.one, true, &[(RUNNING, false)]).unwrap();
    assert_eq!(lines, ["Untagged: one:latest".to_owned(), format!("Deleted: {}", scratch.one)]);

    let store = ContentStore::open(scratch.store.root_dir().to_owned()).unwrap();
    assert!(store.index().find(&scratch.one).is_err());
    assert_eq!(store.index().images().count(), 0);
    let layer = store.layer_diff_dir(&store.index().find_including_retained(&scratch.one).unwrap().chain[0]);
    release_retained_images(&store, &|_| vec![(RUNNING.to_owned(), false)]).unwrap();
    assert!(layer.join("file").exists());

    release_retained_images(&store, &|_| Vec::new()).unwrap();
    assert!(!layer.exists());
    assert!(!store.has_blob(&Digest::parse(&scratch.one).unwrap()));
}

#[test]
fn an_image_removed_by_force_can_be_added_again() {
    let scratch = Scratch::new();
    let config = scratch.store.read_json_blob(&Digest::parse(&scratch.one).unwrap()).unwrap();
    scratch.remove_used(&scratch.one, true, &[(RUNNING, false)]).unwrap();
    scratch.store.add_image(&config, None, Vec::new(), Timestamp(3)).unwrap();
    release_retained_images(&scratch.store, &|_| Vec::new()).unwrap();
    let reopened = ContentStore::open(scratch.store.root_dir().to_owned()).unwrap();
    assert!(reopened.index().find(&scratch.one).is_ok());
}

#[test]
fn parents_without_names_go_with_their_last_child() {
    let scratch = Scratch::new();
    let child = scratch.child(None);
    let refusal =
        format!("conflict: unable to delete {} (cannot be forced) - image has dependent child images", scratch.short());
    assert_eq!(scratch.remove(&scratch.one, true), Err(refusal));
    // The parent's name can be removed, but the parent itself is still needed.
    assert_eq!(scratch.remove("one", false).unwrap(), ["Untagged: one:latest"]);
    let lines = scratch.remove(&child, false).unwrap();
    assert_eq!(lines[..2], [format!("Deleted: {child}"), format!("Deleted: {}", scratch.one)]);
    assert_eq!(lines.len(), 3);
}

#[test]
fn layers_that_others_use_stay() {
    let scratch = Scratch::new();
    let child = scratch.child(None);
    let lines = scratch.remove(&child, false).unwrap();
    assert_eq!(lines, [format!("Deleted: {child}")]);
    let index = scratch.store.index();
    let image = index.find("one").unwrap();
    assert!(scratch.store.layer_diff_dir(&image.chain[0]).join("file").exists());
}

#[test]
fn history_names_the_images_that_are_known() {
    let scratch = Scratch::new();
    let child = scratch.child(None);
    let index = scratch.store.index();
    let entries = super::super::history::image_history(&index, index.find(&child).unwrap());
    let lines: Vec<_> = entries.iter().map(|e| (e.id.as_str(), e.created_by.as_str(), e.size, e.tags.len())).collect();
    assert_eq!(lines, [(child.as_str(), "CMD x", 0, 0), (scratch.one.as_str(), "", 7, 1)]);
}
