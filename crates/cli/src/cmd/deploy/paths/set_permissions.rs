//! Remembers what `chmod` and `chown` have set in a checkout. Git stores neither, so a fresh clone would undo them.

use super::Deployed;
use super::checkout::Checkout;
use super::project_path::join_inside;
use serde::{Deserialize, Serialize};
use skep_model::project_paths::CHOSEN_OWNER;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use tar::Header;

/// Followed by the key of a path. It is a label of the service, so a change of it restarts nothing.
const LABEL_PREFIX: &str = "skep-permissions.";
const FILES_MAX: usize = 500;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Setting {
    /// Only this checkout can take the setting back.
    checkout: String,
    is_directory: bool,
    mode: u32,
    owner: (u64, u64),
    has_chosen_owner: bool,
}

/// The settings of the files in one path of the project.
pub(super) struct SetPermissions {
    key: String,
    checkout: Checkout,
    deployed: BTreeMap<PathBuf, Setting>,
    /// The settings of the new release, in the order of their files.
    found: Vec<(PathBuf, Setting)>,
    is_closed_by_umask: bool,
}

impl SetPermissions {
    pub(super) fn new(key: &str, local: &Path, services: &Deployed) -> Self {
        let label = format!("{LABEL_PREFIX}{key}");
        let labels = services.values().filter_map(|service| service.spec.labels.get(&label));
        let mut deployed = BTreeMap::new();
        for (setting, files) in
            labels.flat_map(|text| serde_json::from_str::<Vec<(Setting, Vec<PathBuf>)>>(text)).flatten()
        {
            deployed.extend(files.into_iter().map(|file| (file, setting.clone())));
        }
        Self {
            key: key.to_owned(),
            checkout: Checkout::around(local),
            deployed,
            found: Vec::new(),
            is_closed_by_umask: false,
        }
    }

    /// Notes the setting of the file `inside`. If it has none here, its `header` gets that of another checkout.
    pub(super) fn note_or_restore(&mut self, inside: &Path, header: &mut Header) -> io::Result<()> {
        let own = Setting {
            checkout: self.checkout.id.clone(),
            is_directory: header.entry_type().is_dir(),
            mode: header.mode()?,
            owner: (header.uid()?, header.gid()?),
            has_chosen_owner: header.groupname_bytes() == Some(CHOSEN_OWNER.as_bytes()),
        };
        if own.has_chosen_owner || !self.checkout.is_usual_mode(own.mode) {
            self.found.push((inside.into(), own));
        } else if let Some(other) = self.deployed.get(inside)
            && other.checkout != own.checkout
            && other.is_directory == own.is_directory
        {
            // Git does store that a file has become executable.
            let for_readers = (other.mode & 0o444) >> 2;
            let executable = if own.mode & !other.mode & 0o100 == 0 { 0 } else { for_readers };
            header.set_mode(other.mode | executable);
            header.set_uid(other.owner.0);
            header.set_gid(other.owner.1);
            if other.has_chosen_owner {
                header.set_groupname(CHOSEN_OWNER)?;
            }
            self.found.push((inside.into(), other.clone()));
        } else if inside.as_os_str().is_empty() {
            // A single private file is likely a key, which should stay so.
            self.is_closed_by_umask = own.is_directory && own.mode & 0o004 == 0;
        }
        Ok(())
    }

    /// Returns the lines for the plan.
    pub(super) fn describe(&self) -> Vec<String> {
        let mut lines = Vec::new();
        let mut restored = self.found.iter().filter(|(_, setting)| setting.checkout != self.checkout.id);
        if let Some((inside, Setting { mode, .. })) = restored.next() {
            let others = match restored.count() {
                0 => String::new(),
                count => format!(" and {count} more"),
            };
            let file = join_inside(Path::new(&self.key), inside);
            lines.push(format!(
                "Keeping another checkout's chmod or chown of {} ({mode:o}){others}. To undo it, repeat it \
                 here and deploy, then take it back and deploy again",
                file.display()
            ));
        }
        if self.is_closed_by_umask {
            lines.push(format!(
                "Not every user of a container may read {0}. If one has to, run chmod -R a+rX {0}",
                self.key
            ));
        }
        if self.found.len() > FILES_MAX {
            lines.push(format!(
                "More than {FILES_MAX} files in {} have a chmod or chown: repeat it in each checkout that deploys",
                self.key
            ));
        }
        lines
    }

    /// Returns the label for the services that mount the path.
    pub(super) fn to_label(&self) -> Option<(String, String)> {
        let mut files = BTreeMap::<_, Vec<_>>::new();
        for (inside, setting) in self.found.iter().take(FILES_MAX) {
            files.entry(setting).or_default().push(inside.to_string_lossy());
        }
        let groups: Vec<_> = files.into_iter().collect();
        (!groups.is_empty()).then(|| (format!("{LABEL_PREFIX}{}", self.key), serde_json::json!(groups).to_string()))
    }
}
