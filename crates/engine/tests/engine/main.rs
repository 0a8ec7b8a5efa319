//! Engine integration tests on real data roots. Requires root. They form one binary, because linking is slow.
#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "a failed test is what a panic is for")]

mod attached_clients;
mod build_images;
mod build_lab;
mod build_mounts;
mod build_run;
mod container_files;
mod container_life;
mod container_run;
mod fake_registry;
mod image_pull;
mod image_push;
mod image_registry;
mod image_store;
mod machine;
mod monitor;
mod moved_root;
mod old_kernel;
mod records;
mod store_support;
mod volume_drivers;
