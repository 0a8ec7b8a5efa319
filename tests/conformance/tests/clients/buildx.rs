//! A real buildx, as it comes with a current docker.

use crate::Scenario;
use crate::builds::directory;
use crate::images::start_registry;
use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use skep_conformance::client::{failure, success};
use skep_conformance::{Host, KillOnDrop, wait};
use std::fs;
use std::process::{Command, Output, Stdio};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ("buildx_builds_and_pushes", builds_and_pushes),
    ("buildx_bake", bake),
    ("buildx_has_several_outputs", has_several_outputs),
    ("buildx_targets_build_on_each_other", targets_build_on_each_other),
    ("buildx_contexts_and_outputs", |host| contexts_and_outputs(host, command)),
];

pub(crate) const OWN: &[Scenario] =
    &[("skep_build_contexts_and_outputs", |host| contexts_and_outputs(host, |host, args| Ok(host.command(args))))];

const REGISTRY_PORT: u16 = 5000;
const NAME: &str = "127.0.0.1:5000/kit:1";
const DOCKERFILE: &str = "\
# syntax=docker/dockerfile:1
FROM busybox AS one
RUN --mount=type=secret,id=token wc -c < /run/secrets/token > /length
FROM busybox
ARG WORD
LABEL made=here
RUN --mount=type=cache,target=/c echo $WORD >> /c/words && cp /c/words /words
COPY --from=one /length /length
COPY <<EOF /inline
$WORD
EOF
CMD [\"cat\", \"/length\", \"/words\", \"/inline\"]
";

/// `docker buildx`, which looks for its plugin where the client came from.
pub(crate) fn command(host: &Host, args: &[&str]) -> Result<Command> {
    let config = host.scratch().join("client");
    fs::create_dir_all(&config)?;
    let plugins = host.client().plugins().context("this client has plugins")?;
    fs::write(config.join("config.json"), json!({"cliPluginsExtraDirs": [plugins]}).to_string())?;
    let mut command = host.command(&[&["buildx"], args].concat());
    command.env("DOCKER_CONFIG", &config).env("BUILDKIT_PROGRESS", "plain");
    Ok(command)
}

/// Wraps a command in a shell script, in which it is available as `"$@"`.
fn through_shell(command: &mut Command, line: &str) -> Command {
    let mut shell = Command::new("sh");
    shell.args(["-c", line, "sh"]).arg(command.get_program()).args(command.get_args());
    shell.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
    shell
}

fn buildx(host: &Host, args: &[&str]) -> Result<Output> {
    Ok(command(host, args)?.output()?)
}

fn ok(host: &Host, args: &[&str]) -> Result<String> {
    success(&buildx(host, args)?).with_context(|| args.join(" "))
}

fn has_several_outputs(host: &mut Host) -> Result<()> {
    let context = directory(host, "outputs", &[("Dockerfile", "FROM scratch\nCOPY file /\n"), ("file", "content")])?;
    let outputs = ["image,name=first", "local,dest=one", "tar,dest=two.tar", "local,dest=three", "image,name=second"];
    let mut build = command(host, &["build", "."])?;
    success(&build.args(outputs.map(|output| format!("--output=type={output}"))).current_dir(&context).output()?)?;
    for copy in ["one/file", "three/file"] {
        ensure!(fs::read_to_string(context.join(copy))? == "content", "{copy}");
    }
    ensure!(success(&Command::new("tar").arg("-xOf").arg(context.join("two.tar")).output()?)? == "content");
    host.ok(&["image", "inspect", "first", "second"]).map(drop)
}

fn builds_and_pushes(host: &mut Host) -> Result<()> {
    let _registry = start_registry(host, REGISTRY_PORT, "")?;
    host.import_busybox()?;
    let builder = ok(host, &["inspect"])?;
    ensure!(builder.contains("running") && builder.contains("linux/"), "{builder}");
    let context = directory(host, "kit", &[("Dockerfile", DOCKERFILE), ("token", "top-secret-token")])?;
    let at = |name: &str| context.join(name).to_string_lossy().into_owned();
    let path = at("");
    let told = at("told");
    let secret = format!("id=token,src={}", at("token"));
    let build = ["build", "-t", NAME, "--build-arg", "WORD=said", "--secret", &secret, "--metadata-file", &told];
    let output = buildx(host, &[build.as_slice(), &["--push", &path]].concat())?;
    success(&output)?;
    let shown = String::from_utf8_lossy(&output.stderr);
    ensure!(
        shown.contains("[one 2/2] RUN --mount=type=secret") && shown.contains(&format!("pushing {NAME}")),
        "{shown}"
    );
    let id = host.ok(&["images", "-q", "--no-trunc", NAME])?;
    let told: Value = serde_json::from_str(&fs::read_to_string(told)?)?;
    ensure!(told["containerimage.config.digest"] == id.as_str(), "{told} of {id}");
    // The registry has the same image, under the digest that buildx reported.
    let digest = told["containerimage.digest"].as_str().context("a digest")?;
    host.ok(&["pull", &format!("{}@{digest}", NAME.trim_end_matches(":1"))])?;
    host.ok(&["rmi", "-f", &id])?;
    host.ok(&["pull", NAME])?;
    ensure!(host.ok(&["images", "-q", "--no-trunc", NAME])? == id);
    ensure!(host.ok(&["run", "--rm", NAME])? == "16\nsaid\nsaid");

    let usage = ok(host, &["du"])?;
    ensure!(usage.contains("Total:"), "{usage}");
    let pruned = ok(host, &["prune", "-f", "-a"])?;
    ensure!(pruned.contains("Total:"), "{pruned}");
    let bad = directory(host, "bad", &[("Dockerfile", "FROM busybox\nRUN echo before && exit 9\n")])?;
    let said = failure(&buildx(host, &["build", &bad.to_string_lossy()])?)?;
    ensure!(said.contains("before") && said.contains("9"), "{said}");
    ok(host, &["build", "--check", &path])?;
    let said = ok(host, &["build", "--call=targets", &path])?;
    ensure!(said.lines().any(|line| line.contains("one")) && said.contains("default"), "{said}");
    let odd = directory(host, "odd", &[("Dockerfile", "FROM busybox as One\nCMD sleep 1\n")])?;
    let output = buildx(host, &["build", "--check", &odd.to_string_lossy()])?;
    let said = String::from_utf8_lossy(&output.stdout);
    ensure!(!output.status.success() && said.contains("StageNameCasing") && said.contains("Dockerfile:2"), "{said}");
    // A build that treats lint warnings as errors fails on a warning.
    let strict = ["build", "--build-arg", "BUILDKIT_DOCKERFILE_CHECK=error=true", &odd.to_string_lossy()];
    let said = failure(&buildx(host, &strict)?)?;
    ensure!(said.contains("lint violation found for rules: ") && said.contains("StageNameCasing"), "{said}");
    Ok(())
}

fn targets_build_on_each_other(host: &mut Host) -> Result<()> {
    let _registry = start_registry(host, REGISTRY_PORT, "")?;
    host.import_busybox()?;
    let targets = json!({"target": {
        "base": {"context": "base"},
        "child": {"context": "child", "contexts": {"base": "target:base"}, "tags": [NAME]},
    }});
    let files = [
        ("docker-bake.json", &*targets.to_string()),
        ("base/Dockerfile", "FROM busybox\nENV WORD=inherited\nRUN echo base > /base\n"),
        ("child/Dockerfile", "FROM base\nCOPY --from=base /base /copy\nCMD echo $WORD $(cat /base /copy)\n"),
    ];
    let project = directory(host, "project", &files)?;
    success(&command(host, &["bake", "child"])?.current_dir(&project).output()?)?;
    ensure!(host.ok(&["run", "--rm", NAME])? == "inherited base base");

    // Only the registry's images are pulled, and the build's log may grow inside its context.
    host.ok(&["tag", "busybox", "127.0.0.1:5000/busybox"])?;
    host.ok(&["push", "127.0.0.1:5000/busybox"])?;
    fs::write(project.join("base/Dockerfile"), "FROM 127.0.0.1:5000/busybox\nRUN echo base > /base\n")?;
    fs::write(project.join("base/large"), vec![0; 30 << 20])?;
    let mut bake = through_shell(&mut command(host, &["bake", "--pull", "child"])?, r#""$@" > base/z.log 2>&1"#);
    let status = bake.current_dir(&project).status()?;
    ensure!(status.success(), "{}", fs::read_to_string(project.join("base/z.log"))?);

    let limited = directory(host, "limited", &[("Dockerfile", "FROM busybox\nRUN test $(ulimit -n) = 512\n")])?;
    ok(host, &["build", "--ulimit", "nofile=512:512", &limited.to_string_lossy()])?;
    host.ok(&["system", "prune", "--force", "--filter", "label=nosuch"])?;

    host.ok(&["rmi", NAME])?;
    ok(host, &["build", "--load", "--push", "--tag", NAME, &project.join("base").to_string_lossy()])?;
    host.ok(&["rmi", NAME])?;
    ensure!(host.ok(&["run", "--rm", NAME, "cat", "/base"])? == "base");
    ok(host, &["prune", "--force", "--max-used-space", "10gb", "--filter", "type=exec.cachemount"]).map(drop)
}

/// Tests build contexts other than a directory, and outputs other than a local image.
fn contexts_and_outputs(host: &mut Host, command: fn(&Host, &[&str]) -> Result<Command>) -> Result<()> {
    let ok = |host: &Host, args: &[&str]| success(&command(host, args)?.output()?).with_context(|| args.join(" "));
    host.import_busybox()?;
    let dockerfile = "FROM base AS made\nRUN mkdir /out /out/d && echo $(cat /bin/../etc/hostname) > /out/d/f; ln -s d/f /out/l\n\
        FROM scratch\nCOPY --from=made /out /\nCOPY --from=other sub/x /x\nCOPY own /own\n";
    let context = directory(host, "context", &[("Dockerfile", dockerfile), ("own", "own")])?;
    let other = directory(host, "other", &[("sub/x", "x"), ("ignored", "no"), (".dockerignore", "ignored")])?;
    let at = |name: &str| host.scratch().join(name).to_string_lossy().into_owned();
    let path = context.to_string_lossy().into_owned();
    let other = format!("other={}", other.display());
    let named = ["--build-context", "base=docker-image://busybox", "--build-context", other.as_str()];
    let build = |output: &str, more: &[&str]| {
        let build: &[&str] = &["build", "-o", output];
        ok(host, &[build, &named, more].concat()).map(drop)
    };
    build(&at("folder"), &[&path])?;
    let files = host.scratch().join("folder");
    ensure!(fs::read_to_string(files.join("x"))? == "x" && fs::read_to_string(files.join("own"))? == "own");
    ensure!(fs::read_link(files.join("l"))?.to_string_lossy() == "d/f" && files.join("d/f").exists());

    let output = format!("type=tar,dest={}", at("files.tar"));
    build(&output, &[&path])?;
    let listed = host.inside_ok(&["tar", "-tf", &at("files.tar")])?;
    ensure!(listed.lines().any(|line| line == "d/f") && listed.lines().any(|line| line == "x"), "{listed}");

    let output = format!("type=docker,dest={}", at("image.tar"));
    build(&output, &["-t", "kept:1", &path])?;
    ensure!(host.refused(&["inspect", "kept:1"])?.contains("No such"), "it went to the client");
    ensure!(host.ok(&["load", "-i", &at("image.tar")])?.contains("Loaded image: kept:1"));

    // The context on standard input, and at a URL.
    host.inside_ok(&["tar", "-C", &path, "-czf", &at("context.tgz"), "."])?;
    host.inside_ok(&["tar", "-C", &at("other"), "-czf", &at("other.tgz"), "."])?;
    let server = ["python3", "-m", "http.server", "--bind", "127.0.0.1", "--directory", &at(""), "8099"];
    let _server = KillOnDrop(host.inside(&server).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?);
    let address = "http://127.0.0.1:8099/context.tgz";
    wait::until("the server", || host.inside_ok(&["curl", "--silent", "--fail", "-o", "/dev/null", address]))?;
    let fetched = "other=http://127.0.0.1:8099/other.tgz";
    let named = ["--build-context", "base=docker-image://busybox", "--build-context", fetched];
    let piped = format!("cat {} | \"$@\"", at("context.tgz"));
    let mut command = command(host, &[&["build", "-t", "piped"], named.as_slice(), &["-"]].concat())?;
    success(&through_shell(&mut command, &piped).output()?)?;
    ok(host, &[&["build", "-t", "fetched"], named.as_slice(), &[address]].concat())?;
    ensure!(host.ok(&["images", "-q", "piped"])? == host.ok(&["images", "-q", "fetched"])?);
    Ok(())
}

/// Builds several images in parallel from one bake file.
fn bake(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    let file = "group \"default\" { targets = [\"left\", \"right\"] }\n\
        target \"base\" { dockerfile = \"Dockerfile\" }\n\
        target \"left\" {\n inherits = [\"base\"]\n tags = [\"left:1\"]\n args = { SIDE = \"l\" }\n}\n\
        target \"right\" {\n inherits = [\"base\"]\n tags = [\"right:1\"]\n args = { SIDE = \"r\" }\n}\n";
    let dockerfile = "FROM busybox\nARG SIDE\nRUN echo $SIDE > /side\nCMD [\"cat\", \"/side\"]\n";
    let context = directory(host, "bake", &[("docker-bake.hcl", file), ("Dockerfile", dockerfile)])?;
    let file = context.join("docker-bake.hcl").to_string_lossy().into_owned();
    let set = format!("*.context={}", context.display());
    ok(host, &["bake", "--allow", "fs.read=*", "-f", &file, "--set", &set])?;
    ensure!(host.ok(&["run", "--rm", "left:1"])? == "l" && host.ok(&["run", "--rm", "right:1"])? == "r");
    Ok(())
}
