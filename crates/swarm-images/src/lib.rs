//! The images of services: choosing a build that a node has, following a tag, and pruning unused images.

pub mod followed_tags;
pub mod node_built;
mod pruning;
mod replaceable_images;

pub use pruning::{ImagePruning, auto_prune_images};
