//! The DNS-01 and TLS-ALPN-01 challenges.

use super::authority::{Authority, TSIG_SECRET, listed, publish, publish_command};
use crate::everyday::common::{becomes, form, holds, own, refused, run};
use anyhow::{Result, ensure};
use serde_json::json;
use skep_conformance::{Lab, wait};

pub(crate) fn dns(lab: &Lab) -> Result<()> {
    let ca = Authority::start(lab, &json!({}))?;
    ca.configure_daemons(&json!({}))?;
    form(lab, 1)?;
    let manager = lab.node(1);
    let skep = own(manager);
    let address = ca.node.address();
    let secret = |verb: &str, name: &str, text: &str| skep.ok_with_input(&["secret", verb, name, "-"], text);
    let flag = |name: &str| format!("--label skep.https-dns={name}");

    secret("create", "malformed", "cloudflare-token")?;
    refused(&skep, &publish_command("app", &["*.site.test"], &flag("malformed")), "line 1 is not NAME=VALUE")?;

    let rfc2136 = |key: &str| format!("RFC2136_NAMESERVER={address}\nRFC2136_TSIG_KEY=skep\nRFC2136_TSIG_SECRET={key}");
    secret("create", "knot", &rfc2136("d3Jvbmc="))?;
    let hosts = ["site.test", "*.site.test", "www.site.test", "*.alias.test", "*.hosted.test"];
    publish(manager, "app", &hosts, &flag("knot"))?;
    listed(manager, "*.site.test", "check the TSIG key")?;
    refused(&skep, "secret update knot /etc/hostname", "describes no DNS provider")?;
    // The corrected secret ends the back-off.
    secret("update", "knot", &rfc2136(TSIG_SECRET))?;
    for host in ["site.test", "www.site.test", "any.site.test", "any.alias.test", "any.hosted.test"] {
        ca.trusted(manager, host)?;
    }
    listed(manager, "www.site.test", "valid|*.site.test|")?;
    ensure!(ca.orders("www.site.test") == 0);

    let cloudflare = |token: &str| format!("CF_DNS_API_TOKEN={token}\nCF_BASE_URL=http://{address}:14080");
    secret("create", "cloudflare", &cloudflare("revoked-token"))?;
    publish(manager, "cloud", &["*.cloud.test"], &flag("cloudflare"))?;
    ensure!(!listed(manager, "*.cloud.test", "Invalid access token")?.contains("revoked-token"));
    secret("update", "cloudflare", &cloudflare("cloudflare-token"))?;
    let hook =
        format!("HTTPREQ_ENDPOINT=http://{address}:14080/hook\nHTTPREQ_USERNAME=user\nHTTPREQ_PASSWORD=hook-password");
    secret("create", "hook", &hook)?;
    publish(manager, "hooked", &["hook.test", "*.hook.test"], &flag("hook"))?;
    for host in ["any.cloud.test", "hook.test", "any.hook.test"] {
        ca.trusted(manager, host)?;
    }
    ensure!(ca.orders("hook.test") == 2, "the CA was asked before a record had arrived");
    let zone = || ca.knotc("zone-read test");
    ensure!(!zone()?.contains("TXT"), "{}", zone()?);

    // The record of an order that never ends is removed too.
    ca.write("stall", "yes")?;
    publish(manager, "stalled", &["stalled.test"], &flag("hook"))?;
    becomes("TXT", zone)?;
    run(&skep, "service rm stalled")?;
    wait::until("the record's removal", || holds(!zone()?.contains("TXT")))?;
    let log = manager.log();
    holds(![TSIG_SECRET, "cloudflare-token", "revoked-token", "hook-password"].iter().any(|word| log.contains(word)))
}

pub(crate) fn tls_alpn(lab: &Lab) -> Result<()> {
    // For the CA, port 80 is closed.
    let ca = Authority::start(lab, &json!({"httpPort": 81}))?;
    ca.configure_daemons(&json!({}))?;
    form(lab, 1)?;
    let manager = lab.node(1);
    publish(manager, "app", &["a.good.test"], "")?;
    listed(manager, "a.good.test", "must lead to port 80")?;
    run(&own(manager), "service update -d --label-add skep.https-challenge=tls-alpn app")?;
    listed(manager, "a.good.test", "valid|tls-alpn-01|")?;
    ca.trusted(lab.node(2), "a.good.test")?;
    ensure!(ca.orders("a.good.test") == 2);
    holds(!run(manager, "secret ls")?.contains("skep.https-challenge"))
}
