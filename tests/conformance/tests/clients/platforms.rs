//! Images for several platforms, and programs that an emulator runs.

use crate::Scenario;
use crate::builds::directory;
use crate::buildx::command;
use crate::images::start_registry;
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use skep_conformance::Host;
use skep_conformance::client::{failure, success};
use std::fs;
use std::path::Path;
use std::process::Command;

pub(crate) const SCENARIOS: &[Scenario] = &[
    ("buildx_several_platforms", |host| several(host, command).and_then(|()| emulated(host))),
    ("buildx_folders_of_platforms", |host| directories(host, command)),
];

pub(crate) const OWN: &[Scenario] = &[
    ("skep_build_several_platforms", |host| several(host, own)),
    ("skep_build_folders_of_platforms", |host| directories(host, own)),
];

type Verb = fn(&Host, &[&str]) -> Result<Command>;

fn own(host: &Host, args: &[&str]) -> Result<Command> {
    Ok(host.command(args))
}

const NAME: &str = "127.0.0.1:5000/many:1";
const BOTH: &str = "linux/amd64,linux/arm64";
/// A Dockerfile that builds on the native platform and copies the result into an image for the target platform.
const DOCKERFILE: &str = "\
FROM --platform=$BUILDPLATFORM busybox AS made
ARG TARGETARCH
RUN echo $TARGETARCH > /made
FROM scratch
COPY --from=made /made /made
CMD [\"/made\"]
";
/// An architecture that no test machine has, followed by the ELF header of its executables.
const OTHER: &str = "linux/loong64";
const PROGRAM: &[u8] = b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0\x02\0\x02\x01";
const ENTRIES: &str = "/proc/sys/fs/binfmt_misc";

fn several(host: &mut Host, command: Verb) -> Result<()> {
    let _registry = start_registry(host, 5000, "")?;
    host.import_busybox()?;
    let context = directory(host, "many", &[("Dockerfile", DOCKERFILE)])?.to_string_lossy().into_owned();
    let build = ["build", "--platform", BOTH, "--push", "-t", NAME, &context];
    let output = command(host, &build)?.output()?;
    success(&output)?;
    let shown = format!("{}{}", String::from_utf8_lossy(&output.stderr), String::from_utf8_lossy(&output.stdout));
    for platform in BOTH.split(',') {
        let step = format!("[{platform} made 2/2] RUN");
        let line = format!("Building for {platform}");
        ensure!(shown.contains(&step) || shown.contains(&line), "{shown}");
    }
    let architecture = |name: &str| host.ok(&["image", "inspect", "-f", "{{.Architecture}}", name]);
    let own = architecture("busybox")?;
    ensure!(architecture(NAME)? == own, "the name is the image's that runs here");
    for wanted in ["arm64", "amd64"] {
        host.ok(&["pull", "--platform", &format!("linux/{wanted}"), NAME])?;
        ensure!(architecture(NAME)? == wanted);
    }
    // A base for another platform comes from the registry, and leaves the name here where it was.
    let other = if own == "amd64" { "arm64" } else { "amd64" };
    host.ok(&["pull", NAME])?;
    let base = directory(host, "on", &[("Dockerfile", &format!("FROM {NAME}\nLABEL on=it\n"))])?;
    let build = ["build", "--platform", &format!("linux/{other}"), "-t", "on-other", &base.to_string_lossy()];
    success(&command(host, &build)?.output()?)?;
    ensure!(architecture("on-other")? == other && architecture(NAME)? == own);
    Ok(())
}

/// Exports the result for each platform side by side, and as one image archive.
fn directories(host: &mut Host, command: Verb) -> Result<()> {
    let ok = |host: &Host, args: &[&str]| success(&command(host, args)?.output()?).with_context(|| args.join(" "));
    host.import_busybox()?;
    let context = directory(host, "many", &[("Dockerfile", DOCKERFILE)])?.to_string_lossy().into_owned();
    let at = |name: &str| host.scratch().join(name).to_string_lossy().into_owned();
    let build = |output: &str| ok(host, &["build", "--platform", BOTH, "-t", "many:2", "-o", output, &context]);
    build(&at("out"))?;
    let made = |name: &str| fs::read_to_string(host.scratch().join("out").join(name).join("made"));
    ensure!(made("linux_amd64")? == "amd64\n" && made("linux_arm64")? == "arm64\n");
    build(&format!("type=tar,dest={}", at("files.tar")))?;
    let listed = host.inside_ok(&["tar", "-tf", &at("files.tar")])?;
    ensure!(listed == "linux_amd64/\nlinux_amd64/made\nlinux_arm64/\nlinux_arm64/made", "{listed}");

    build(&format!("type=oci,dest={}", at("image.tar")))?;
    let json = |path: &str| -> Result<Value> {
        Ok(serde_json::from_str(&host.inside_ok(&["tar", "-xOf", &at("image.tar"), path])?)?)
    };
    let index = json("index.json")?;
    let digest = index["manifests"][0]["digest"].as_str().context("a digest")?;
    let list = json(&digest.replace("sha256:", "blobs/sha256/"))?;
    let platforms: Vec<_> = list["manifests"].as_array().into_iter().flatten().map(|one| &one["platform"]).collect();
    ensure!(platforms.len() == 2 && platforms.iter().any(|one| one["architecture"] == "arm64"), "{list}");
    let loaded = host.ok(&["load", "-i", &at("image.tar")])?;
    ensure!(loaded.contains("many:2"), "{loaded}");
    ensure!(
        host.ok(&["image", "inspect", "-f", "{{.Architecture}}", "many:2"])?
            == host.ok(&["image", "inspect", "-f", "{{.Architecture}}", "busybox"])?
    );
    Ok(())
}

/// Guard that unregisters the emulator when the test ends, because binfmt_misc entries are machine-wide.
struct Registered {
    /// Whether the test mounted binfmt_misc, as a machine does at boot.
    mounted: bool,
}

impl Registered {
    fn new() -> Result<Self> {
        let magic: String = PROGRAM.iter().map(|byte| format!("\\x{byte:02x}")).collect();
        let this = Self { mounted: !Path::new(ENTRIES).join("register").exists() };
        if this.mounted {
            success(&Command::new("mount").args(["-t", "binfmt_misc", "none", ENTRIES]).output()?)?;
        }
        let entry = format!(":skep-test-loong64:M::{magic}::/bin/busybox:F");
        fs::write(Path::new(ENTRIES).join("register"), entry).context("binfmt_misc")?;
        Ok(this)
    }
}

impl Drop for Registered {
    fn drop(&mut self) {
        // The entry is missing if the kernel rejected it.
        let _ended = fs::write(Path::new(ENTRIES).join("skep-test-loong64"), "-1");
        if self.mounted {
            let _ended = Command::new("umount").arg(ENTRIES).output();
        }
    }
}

/// `RUN` of another architecture's program: refused with advice, and run once there is an emulator.
fn emulated(host: &mut Host) -> Result<()> {
    let dockerfile = "FROM scratch\nCOPY --chmod=755 sh /bin/sh\nRUN echo $0 > /ran\n";
    let context = directory(host, "foreign", &[("Dockerfile", dockerfile)])?;
    fs::write(context.join("sh"), PROGRAM)?;
    let path = context.to_string_lossy().into_owned();
    let out = host.scratch().join("foreign-out");
    let output = out.to_string_lossy().into_owned();
    let build = ["build", "--platform", OTHER, "-o", &output, &path];
    let said = failure(&command(host, &build)?.output()?)?;
    ensure!(said.contains("needs an emulator") && said.contains("qemu-user-static"), "{said}");
    let archive = host.scratch().join("foreign.tar").to_string_lossy().into_owned();
    host.inside_ok(&["tar", "-cf", &archive, "-C", &path, "sh"])?;
    host.ok(&["import", "--platform", OTHER, &archive, "foreign"])?;
    let said = host.refused(&["run", "--platform", OTHER, "foreign", "/sh"])?;
    ensure!(said.contains("no emulator"), "{said}");

    let _registered = Registered::new()?;
    // The daemon sees what was mounted when it started.
    host.stop_daemon()?;
    host.start_daemon()?;
    success(&command(host, &build)?.output()?)?;
    ensure!(fs::read_to_string(out.join("ran"))? == "/bin/sh\n");
    Ok(())
}
