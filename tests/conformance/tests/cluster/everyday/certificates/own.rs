//! Users' own certificates.

use super::authority::{listed, publish, publish_command};
use crate::everyday::common::{becomes, form, own, refused, run, warnings};
use crate::everyday::https::self_signed;
use anyhow::{Result, ensure};
use serde_json::json;
use skep_conformance::Lab;
use std::fs;

pub(crate) fn validation(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let manager = lab.node(1);
    let skep = own(manager);
    let [certificate, key] = self_signed(manager, "DNS:a.test")?;
    let [other_certificate, other_key] = self_signed(manager, "DNS:other.test")?;
    let secret = |name: &str, certificate: &str, key: &str| -> Result<String> {
        let path = manager.scratch().join(name).display().to_string();
        fs::write(&path, fs::read_to_string(certificate)? + &fs::read_to_string(key)?)?;
        run(&skep, &format!("secret create {name} {path}"))?;
        Ok(path)
    };
    secret("right", &certificate, &key)?;
    let other = secret("other", &other_certificate, &other_key)?;
    let mismatched = secret("mismatched", &certificate, &other_key)?;
    let create = |secret: &str| publish_command("app", &["a.test"], &format!("--https-secret {secret}"));
    refused(&skep, &create("mismatched"), "its key does not belong")?;
    refused(&skep, &create("other"), "is for other.test, not for a.test")?;
    refused(&skep, "swarm update --https-default-secret mismatched", "its key does not belong")?;
    run(&skep, "swarm update --https-default-secret other")?;
    refused(&skep, &format!("secret update other {mismatched}"), "its key does not belong")?;
    publish(manager, "app", &["a.test"], "--https-secret right")?;
    listed(manager, "a.test", "valid|secret right||")?;
    refused(&skep, "certificate renew a.test", "replace it with skep secret update")?;
    refused(&skep, "service update -d --https-secret other app", "not for a.test")?;
    refused(&skep, &format!("secret update right {mismatched}"), "service app uses this secret")?;
    refused(&skep, &format!("secret update right {other}"), "not for a.test")?;
    self_signed(manager, "DNS:a.test")?;
    run(&skep, &format!("secret update right {}", secret("renewed", &certificate, &key)?))?;

    let said = warnings(manager, &["service", "update", "-d", "--publish-add", "b.test:80/https", "app"])?;
    ensure!(said.contains("not for b.test"), "{said}");
    becomes("not for b.test", || run(&skep, "service why app"))?;
    listed(manager, "b.test", "invalid|secret right|")?;

    // Behind a CDN that does not verify it, a certificate for another name works.
    let file = json!({"services": {"web": {
        "image": "busybox", "ports": ["c.test:80/https"], "x-skep": {"https-secret": "other"}, "deploy": {"replicas": 0},
    }}});
    skep.ok_with_input(&["stack", "deploy", "-c", "-", "shop"], &file.to_string())?;
    run(&skep, "service update -d --env-add A=b shop_web")?;
    becomes("not for c.test", || run(&skep, "service why shop_web"))?;

    // The daemon has its default CA, which the lab cannot reach.
    publish(manager, "private", &["app.internal"], "")?;
    listed(manager, "app.internal", "no certificate for a private name").map(drop)
}
