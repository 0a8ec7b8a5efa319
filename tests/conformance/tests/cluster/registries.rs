//! Registries on another machine, with certificates of their own.

use crate::Scenario;
use anyhow::{Context, Result, ensure};
use skep_conformance::{KillOnDrop, Lab, Node, Options, wait};
use std::fs;
use std::path::Path;

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario {
    name: "registries_with_certificates_of_their_own",
    options: || Options::for_test(2),
    run: own_certificates,
    every_client: true,
}];

/// User `u` with the bcrypt of `secret`.
const LOGIN: &str = "u:$2b$05$FgrQGzKAMbuBzZXr5Jj1q.1Ne/roQbFLSeB3R8g3HTQYEmozsVW/q";

/// Debian's registry over TLS, behind a password. Gives the directory with its certificate.
fn serve(node: &Node) -> Result<KillOnDrop> {
    let directory = node.scratch().join("registry");
    fs::create_dir_all(&directory)?;
    let path = |name: &str| directory.join(name).to_string_lossy().into_owned();
    let subject = format!("subjectAltName=IP:{}", node.address());
    // As most guides say.
    node.inside_ok(&[
        "openssl",
        "req",
        "-x509",
        "-newkey",
        "rsa:2048",
        "-nodes",
        "-days",
        "2",
        "-subj",
        "/CN=registry",
        "-addext",
        &subject,
        "-keyout",
        &path("key.pem"),
        "-out",
        &path("certificate.pem"),
    ])?;
    fs::write(path("htpasswd"), LOGIN)?;
    let config = format!(
        "version: 0.1\nlog: {{level: error}}\nstorage: {{filesystem: {{rootdirectory: {}}}}}\n\
         http: {{addr: '0.0.0.0:5000', tls: {{certificate: {}, key: {}}}}}\n\
         auth: {{htpasswd: {{realm: r, path: {}}}}}\n",
        path("data"),
        path("certificate.pem"),
        path("key.pem"),
        path("htpasswd")
    );
    fs::write(path("config.yml"), config)?;
    let registry = KillOnDrop(node.spawn_inside(&["docker-registry", "serve", &path("config.yml")])?);
    let url = format!("https://{}:5000/v2/", node.address());
    wait::until("the registry", || node.inside_ok(&["curl", "--silent", "--insecure", &url]))?;
    Ok(registry)
}

fn own_certificates(lab: &mut Lab) -> Result<()> {
    let node = lab.node(1);
    let other = lab.node(2);
    let _registry = serve(other)?;
    let registry = format!("{}:5000", other.address());
    let name = format!("{registry}/team/busybox:1");
    node.import_busybox()?;
    let login = ["login", "-u", "u", "-p", "secret", &registry];
    let refusal = node.refused(&login)?;
    ensure!(refusal.contains("certificate"), "{refusal}");
    // The certificate is trusted from now on, without a daemon restart.
    let directory = format!("/etc/docker/certs.d/{registry}");
    node.inside_ok(&["mkdir", "-p", &directory])?;
    let certificate = other.scratch().join("registry/certificate.pem");
    node.inside_ok(&["cp", text(&certificate)?, &format!("{directory}/ca.crt")])?;
    let refusal = node.refused(&["login", "-u", "u", "-p", "wrong", &registry])?;
    ensure!(refusal.contains("401 Unauthorized"), "{refusal}");
    node.ok(&login)?;
    node.ok(&["tag", "busybox", &name])?;
    node.ok(&["push", &name])?;
    for tag in ["2", "3"] {
        let more = format!("{registry}/team/busybox:{tag}");
        node.ok(&["tag", "busybox", &more])?;
        node.ok(&["push", &more])?;
        node.ok(&["rmi", &more])?;
    }
    node.ok(&["rmi", &name])?;
    node.ok(&["pull", "-a", &format!("{registry}/team/busybox")])?;
    let tags = node.ok(&["images", "--format", "{{.Tag}}", &format!("{registry}/team/busybox")])?;
    ensure!(tags.lines().count() == 3, "{tags}");
    Ok(())
}

fn text(path: &Path) -> Result<&str> {
    path.to_str().context("a path that is no text")
}
