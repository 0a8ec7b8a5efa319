//! The images of services: choosing a build that a node has, following a tag, and pruning unused images.

pub mod followed_tags;
pub mod node_built;
mod pruning;

pub use pruning::auto_prune_images;
