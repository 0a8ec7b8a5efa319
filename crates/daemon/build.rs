//! How the one binary is linked.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    // At a fixed address, as other engines are: each container has a process of this program, and the
    // loader would copy a mebibyte of relocated tables into every one. Stack, heap and libraries are still
    // where chance puts them.
    println!("cargo::rustc-link-arg-bins=-no-pie");
    // The functions of the start side by side, which saves a third of an idle node's memory. It costs the linker
    // half a minute, and a name that is out of date only its own gain.
    if std::env::var("PROFILE").is_ok_and(|profile| profile == "release") {
        println!("cargo::rerun-if-changed=startup.ld");
        println!("cargo::rustc-link-arg-bins=-T{}/startup.ld", env!("CARGO_MANIFEST_DIR"));
    }
}
