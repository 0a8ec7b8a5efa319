//! Sets the linker options for the skep binary.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    // Places the startup functions next to each other, which saves a third of an idle node's memory. This adds half a
    // minute of link time. A stale symbol name only loses the saving for that function.
    if std::env::var("PROFILE").is_ok_and(|profile| profile == "release") {
        println!("cargo::rerun-if-changed=startup.ld");
        println!("cargo::rustc-link-arg-bins=-T{}/startup.ld", env!("CARGO_MANIFEST_DIR"));
    }
}
