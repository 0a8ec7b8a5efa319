//! Replaces the crate of this name, through `[patch]` in the workspace.
//!
//! libcontainer makes checkpoints by it, which skep has none of. The original brings a compiler
//! and a runtime for protocol buffers along. This one says that there is no CRIU; what would come
//! after that is never called, and so it is not in the program.

/// A handle to CRIU. It is not supported, so the type has no values.
#[derive(Debug, Clone, Copy)]
pub enum Criu {}

/// Says why there is no [`Criu`].
#[derive(Debug, thiserror::Error)]
#[error("checkpoints are not supported")]
pub struct NotSupported;

/// How a checkpoint treats control groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CgMode {
    /// The only one that stands for nothing done.
    Ignore,
}

/// A key for a namespace; never asked for, as there is no [`Criu`] to tell it.
#[must_use]
pub fn criu_ns_to_key(namespace: &str) -> String {
    namespace.to_owned()
}

macro_rules! never {
    ($($name:ident($($argument:ty),*) $(-> $answer:ty)?;)*) => {
        impl Criu {
            /// Fails always.
            ///
            /// # Errors
            /// There is no CRIU here.
            pub fn new() -> Result<Self, NotSupported> {
                Err(NotSupported)
            }

            $(pub fn $name(&mut self, $(_: $argument),*) $(-> $answer)? {
                match *self {}
            })*
        }
    };
}

never! {
    get_criu_version() -> Result<u32, NotSupported>;
    set_external_mount(String, String);
    set_images_dir_fd(i32);
    set_work_dir_fd(i32);
    set_log_file(String);
    set_log_level(i32);
    set_pid(i32);
    set_leave_running(bool);
    set_ext_unix_sk(bool);
    set_shell_job(bool);
    set_tcp_established(bool);
    set_tcp_skip_in_flight(bool);
    set_file_locks(bool);
    set_orphan_pts_master(bool);
    set_manage_cgroups(bool);
    set_root(String);
    cgroups_mode(CgMode);
    set_link_remap(bool);
    set_page_server(String, i32);
    set_empty_net_ns(bool);
    add_external(String);
    dump() -> Result<(), NotSupported>;
}
