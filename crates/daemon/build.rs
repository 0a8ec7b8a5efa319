//! How the one binary is linked.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    // The functions of the start side by side, which saves a third of an idle node's memory. It costs the linker
    // half a minute, and a name that is out of date only its own gain.
    if std::env::var("PROFILE").is_ok_and(|profile| profile == "release") {
        println!("cargo::rerun-if-changed=startup.ld");
        println!("cargo::rustc-link-arg-bins=-T{}/startup.ld", env!("CARGO_MANIFEST_DIR"));
    }
}
