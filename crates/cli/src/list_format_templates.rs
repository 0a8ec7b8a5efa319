//! The `--format raw` template of each list, and the `config.json` setting for the user's default format.

/// A list command's templates for `--format raw`, and the name of the `config.json` setting that holds its default
/// format.
pub(crate) struct ListCommandFormatSettings {
    /// The template for `--format raw`.
    raw: &'static str,
    /// The template for `--format raw` with `--quiet`.
    raw_quiet: &'static str,
    /// The `config.json` setting that holds the user's default format.
    pub(crate) setting: &'static str,
}

impl ListCommandFormatSettings {
    /// The template for `--format raw`.
    pub(crate) fn raw_template(&self, quiet: bool) -> &'static str {
        if quiet { self.raw_quiet } else { self.raw }
    }
}

/// The settings for a list command that has neither a `--format raw` template nor a default format in `config.json`.
/// For such a command, `--format raw` prints the literal word "raw".
pub(crate) const NONE: ListCommandFormatSettings =
    ListCommandFormatSettings { raw: "raw", raw_quiet: "raw", setting: "" };

pub(crate) const CONTAINERS: ListCommandFormatSettings = ListCommandFormatSettings {
    raw: "container_id: {{.ID}}\nimage: {{.Image}}\ncommand: {{.Command}}\ncreated_at: {{.CreatedAt}}\n\
          state: {{- pad .State 1 0}}\nstatus: {{- pad .Status 1 0}}\nnames: {{.Names}}\n\
          labels: {{- pad .Labels 1 0}}\nports: {{- pad .Ports 1 0}}\n",
    raw_quiet: "container_id: {{.ID}}",
    setting: "psFormat",
};

/// The formats of `ps --size`.
pub(crate) const CONTAINERS_WITH_SIZE: ListCommandFormatSettings = ListCommandFormatSettings {
    raw: "container_id: {{.ID}}\nimage: {{.Image}}\ncommand: {{.Command}}\ncreated_at: {{.CreatedAt}}\n\
          state: {{- pad .State 1 0}}\nstatus: {{- pad .Status 1 0}}\nnames: {{.Names}}\n\
          labels: {{- pad .Labels 1 0}}\nports: {{- pad .Ports 1 0}}\nsize: {{.Size}}\n",
    ..CONTAINERS
};

pub(crate) const IMAGES: ListCommandFormatSettings = ListCommandFormatSettings {
    raw: "repository: {{.Repository}}\ntag: {{.Tag}}\nimage_id: {{.ID}}\ncreated_at: {{.CreatedAt}}\n\
          virtual_size: {{.Size}}\n",
    raw_quiet: "image_id: {{.ID}}",
    setting: "imagesFormat",
};

/// The formats of `images --digests`.
pub(crate) const IMAGES_WITH_DIGEST: ListCommandFormatSettings = ListCommandFormatSettings {
    raw: "repository: {{.Repository}}\ntag: {{.Tag}}\ndigest: {{.Digest}}\nimage_id: {{.ID}}\n\
          created_at: {{.CreatedAt}}\nvirtual_size: {{.Size}}\n",
    ..IMAGES
};

pub(crate) const NETWORKS: ListCommandFormatSettings = ListCommandFormatSettings {
    raw: "network_id: {{.ID}}\nname: {{.Name}}\ndriver: {{.Driver}}\nscope: {{.Scope}}\n",
    raw_quiet: "network_id: {{.ID}}",
    setting: "networksFormat",
};

pub(crate) const VOLUMES: ListCommandFormatSettings = ListCommandFormatSettings {
    raw: "name: {{.Name}}\ndriver: {{.Driver}}\n",
    raw_quiet: "name: {{.Name}}",
    setting: "volumesFormat",
};

pub(crate) const PLUGINS: ListCommandFormatSettings = ListCommandFormatSettings {
    raw: "plugin_id: {{.ID}}\nname: {{.Name}}\ndescription: {{.Description}}\nenabled: {{.Enabled}}\n",
    raw_quiet: "plugin_id: {{.ID}}",
    setting: "pluginsFormat",
};

pub(crate) const NODES: ListCommandFormatSettings = ListCommandFormatSettings {
    raw: "node_id: {{.ID}}\nhostname: {{.Hostname}}\nstatus: {{.Status}}\navailability: {{.Availability}}\n\
          manager_status: {{.ManagerStatus}}\n",
    raw_quiet: "node_id: {{.ID}}",
    setting: "nodesFormat",
};

pub(crate) const SERVICES: ListCommandFormatSettings = ListCommandFormatSettings {
    raw: "id: {{.ID}}\nname: {{.Name}}\nmode: {{.Mode}}\nreplicas: {{.Replicas}}\nimage: {{.Image}}\n\
          ports: {{.Ports}}\n",
    raw_quiet: "id: {{.ID}}",
    setting: "servicesFormat",
};

pub(crate) const TASKS: ListCommandFormatSettings = ListCommandFormatSettings {
    raw: "id: {{.ID}}\nname: {{.Name}}\nimage: {{.Image}}\nnode: {{.Node}}\ndesired_state: {{.DesiredState}}\n\
          current_state: {{.CurrentState}}\nerror: {{.Error}}\nports: {{.Ports}}\n",
    raw_quiet: "id: {{.ID}}",
    setting: "tasksFormat",
};

pub(crate) const DISK: ListCommandFormatSettings = ListCommandFormatSettings {
    raw: "type: {{.Type}}\ntotal: {{.TotalCount}}\nactive: {{.Active}}\nsize: {{.Size}}\n\
          reclaimable: {{.Reclaimable}}\n",
    ..NONE
};

pub(crate) const SECRETS: ListCommandFormatSettings = ListCommandFormatSettings { setting: "secretFormat", ..NONE };
pub(crate) const CONFIGS: ListCommandFormatSettings = ListCommandFormatSettings { setting: "configFormat", ..NONE };
pub(crate) const STATS: ListCommandFormatSettings = ListCommandFormatSettings { setting: "statsFormat", ..NONE };
