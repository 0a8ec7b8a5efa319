//! The table, with one file for each subject.

pub(crate) mod autoscaling;
pub(crate) mod backups;
pub(crate) mod compose_keys;
pub(crate) mod forks;
pub(crate) mod host_access;
pub(crate) mod image_tags;
pub(crate) mod jobs;
pub(crate) mod networks;
pub(crate) mod releases;
pub(crate) mod routes;
pub(crate) mod standbys;
pub(crate) mod state;
pub(crate) mod volumes;

use crate::setting::Section;

/// All settings by subject. Warnings and the manual have this order.
pub const SECTIONS: &[Section] = &[
    Section { title: "Jobs", page: Some("../guides/jobs.md"), settings: jobs::JOB_SETTINGS },
    Section { title: "HTTPS routes", page: Some("routes.md"), settings: routes::ROUTE_SETTINGS },
    Section { title: "Releases", page: Some("../concepts/request-watch.md"), settings: releases::RELEASE_SETTINGS },
    Section {
        title: "Networks",
        page: Some("../concepts/networks.md#published-ports"),
        settings: networks::NETWORK_SETTINGS,
    },
    Section {
        title: "Autoscaling",
        page: Some("../guides/autoscaling.md"),
        settings: autoscaling::AUTOSCALING_SETTINGS,
    },
    Section { title: "Backups", page: Some("backups.md"), settings: backups::BACKUP_SETTINGS },
    Section {
        title: "Backup repositories",
        page: Some("../guides/backup-repositories.md"),
        settings: backups::REPOSITORY_SETTINGS,
    },
    Section {
        title: "Access to the host",
        page: Some("../guides/host-access.md"),
        settings: host_access::HOST_ACCESS_SETTINGS,
    },
    Section { title: "Keys of Compose", page: Some("compose-files.md"), settings: compose_keys::COMPOSE_KEY_SETTINGS },
    Section {
        title: "Following a tag",
        page: Some("../guides/maintenance.md"),
        settings: image_tags::IMAGE_TAG_SETTINGS,
    },
    Section { title: "Volumes", page: Some("../concepts/volumes.md"), settings: volumes::VOLUME_SETTINGS },
    Section {
        title: "Bind mounts",
        page: Some("../guides/deploy.md#bind-mounts"),
        settings: volumes::BIND_MOUNT_SETTINGS,
    },
    Section {
        title: "Standbys and failover",
        page: Some("../guides/standbys.md"),
        settings: standbys::STANDBY_SETTINGS,
    },
    Section { title: "Forks", page: Some("../guides/forks.md"), settings: forks::FORK_SETTINGS },
    Section { title: "Drills", page: Some("../guides/drills.md"), settings: forks::DRILL_SETTINGS },
    Section { title: "Labels that commands set", page: None, settings: state::STATE_SETTINGS },
];
