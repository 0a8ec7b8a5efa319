//! The images of services: choosing a build that a node has, following a tag, downloading an image before an update,
//! and pruning unused images.

pub mod followed_tags;
pub mod node_built;
mod pruning;
mod replaceable_images;
mod update_downloads;

pub use pruning::{ImagePruning, auto_prune_images};
pub use update_downloads::{UpdateDownload, download_in_advance};
