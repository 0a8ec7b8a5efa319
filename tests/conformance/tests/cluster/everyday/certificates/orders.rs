//! How the leader behaves towards the CA.

use super::authority::{Authority, listed, publish};
use crate::everyday::common::{becomes, form, holds, own, refused, restart_with, run};
use crate::swarm::leader;
use anyhow::{Context, Result, ensure};
use serde_json::json;
use skep_conformance::{Lab, wait};

pub(crate) fn limits(lab: &Lab) -> Result<()> {
    let ca = Authority::start(lab, &json!({}))?;
    ca.configure_daemons(&json!({}))?;
    form(lab, 3)?;
    let first = leader(lab, lab.node(1))?;
    let other = lab.node(first.number() % 3 + 1);
    let skep = own(other);
    publish(other, "app", &["a.good.test", "b.good.test", "a.wrong.test", "missing.test"], "")?;
    let serial = ca.trusted(other, "a.good.test")?;
    ca.trusted(other, "b.good.test")?;
    listed(other, "missing.test", "failed|http-01||the name has no address in DNS")?;
    listed(other, "a.wrong.test", "must lead to port 80")?;
    becomes("certificate of a.wrong.test", || run(&skep, "service why app"))?;
    ensure!(run(&skep, "certificate ls -q")? == "a.good.test\na.wrong.test\nb.good.test\nmissing.test");
    ensure!(!run(&skep, "secret ls")?.contains("skep.acme"));

    ensure!(run(&skep, "certificate renew a.good.test")?.starts_with("a.good.test: renewed"));
    wait::until("the new certificate", || holds(ca.trusted(other, "a.good.test")? != serial))?;
    refused(&skep, "certificate renew unknown.test", "no service has a route")?;
    while ca.orders("a.wrong.test") < 4 {
        let before = ca.orders("a.wrong.test");
        refused(&skep, "certificate renew a.wrong.test", "must lead to port 80")?;
        ensure!(ca.orders("a.wrong.test") > before, "a request placed no order");
    }
    ca.write("throttle", "too many certificates already issued for \"b.good.test\"")?;
    refused(&skep, "certificate renew b.good.test", "too many certificates")?;
    ca.write("throttle", "")?;

    first.kill_daemon()?;
    wait::until("another leader", || holds(leader(lab, other)?.number() != first.number()))?;
    refused(&skep, "certificate renew a.wrong.test", "4 validations failed within an hour")?;
    refused(&skep, "certificate renew b.good.test", "the CA asked to wait")?;
    ensure!([ca.orders("a.wrong.test"), ca.orders("b.good.test"), ca.orders("missing.test")] == [4, 2, 0]);
    ca.trusted(other, "b.good.test")?;
    first.start_daemon()?;

    // One name's limit does not stop another, and a name is ordered once it exists.
    ca.knotc("zone-begin test")?;
    ca.knotc(&format!("zone-set test missing 1 A {}", other.address()))?;
    ca.knotc("zone-commit test")?;
    ca.trusted(other, "missing.test")?;

    ca.write("throttle", "too many new orders from this account")?;
    refused(&skep, "certificate renew a.good.test", "too many new orders")?;
    ca.write("throttle", "")?;
    publish(other, "late", &["c.good.test"], "")?;
    listed(other, "c.good.test", "the CA asked to wait until")?;
    refused(&skep, "certificate renew c.good.test", "the CA asked to wait")?;
    holds(ca.orders("c.good.test") == 0)
}

pub(crate) fn slow_authority(lab: &Lab) -> Result<()> {
    let ca = Authority::start(lab, &json!({}))?;
    ca.configure_daemons(&json!({}))?;
    form(lab, 1)?;
    let manager = lab.node(1);
    ca.write("slow", "pending")?;
    publish(manager, "app", &["a.good.test"], "")?;
    for (status, next) in [("pending", "processing"), ("processing", "")] {
        wait::until("polls after a failed one", || holds(ca.lines(status).len() >= 3))?;
        manager.kill_daemon()?;
        ca.write("slow", next)?;
        manager.start_daemon()?;
    }
    let serial = ca.trusted(manager, "a.good.test")?;
    ensure!(ca.orders("a.good.test") == 1, "{:?}", ca.lines("orders"));

    ca.write("slow", "unavailable")?;
    refused(&own(manager), "certificate renew a.good.test", "503")?;
    ca.write("slow", "")?;
    let is_renewed = || holds(ca.trusted(manager, "a.good.test")? != serial);
    wait::within(std::time::Duration::from_secs(180), "the end of the requested order", is_renewed)?;
    ensure!(ca.orders("a.good.test") == 2, "{:?}", ca.lines("orders"));
    holds(!run(manager, "secret ls")?.contains("skep.https-order"))
}

/// With a limit of 30, there are tokens for 10 orders at once, of which doubtful names get 6.
pub(crate) fn pacing(lab: &Lab) -> Result<()> {
    let ca = Authority::start(lab, &json!({}))?;
    ca.configure_daemons(&json!({"acme-order-limit": "30"}))?;
    form(lab, 1)?;
    let manager = lab.node(1);
    let publish_many = |kind: &str, count: usize| {
        let hosts: Vec<String> = (0..count).map(|number| format!("n{number}.{kind}.test")).collect();
        publish(manager, kind, &hosts.iter().map(String::as_str).collect::<Vec<_>>(), "")
    };
    let count = |text: &str, wanted: usize| {
        wait::until(text, || {
            let rows = run(&own(manager), "certificate ls --no-trunc")?;
            ensure!(rows.lines().filter(|row| row.contains(text)).count() == wanted, "{rows}");
            Ok(())
        })
    };
    publish_many("wrong", 20)?;
    count("must lead to port 80", 6)?;
    count("waits for its turn", 14)?;
    publish_many("good", 6)?;
    count(" valid ", 4)?;
    count("waits for its turn", 16)?;
    holds([ca.orders("wrong.test"), ca.orders("good.test")] == [6, 4])
}

pub(crate) fn account(lab: &Lab) -> Result<()> {
    const KEY: &str = "zWNDZM6eQGHWpSRTPal5eIUYFTu7EajVIoguysqZ9wG44nMEtx3MUAsUDkMTQ12W";
    let settings = json!({"externalAccountBindingRequired": true, "externalAccountMACKeys": {"kid": KEY}});
    let mut ca = Authority::start(lab, &settings)?;
    ca.configure_daemons(&json!({}))?;
    form(lab, 1)?;
    let manager = lab.node(1);
    let skep = own(manager);
    publish(manager, "app", &["a.good.test"], "")?;
    listed(manager, "a.good.test", "set acme-eab-key-id and acme-eab-key-file")?;
    let options = json!({"acme-eab-key-id": "kid", "acme-eab-key-file": ca.write("eab", &format!("{KEY}\n"))?});
    ca.configure_daemons(&options)?;
    wait::until("a manager", || run(&skep, "service ls"))?;
    run(&skep, "certificate renew a.good.test")?;
    let serial = ca.trusted(manager, "a.good.test")?;

    // A new leader asks for renewal information at once.
    let id = wait::until("a request for renewal information", || ca.lines("asked").pop().context("none"))?;
    ca.write("revoked", &id)?;
    ca.configure_daemons(&options)?;
    wait::until("an early renewal", || holds(ca.trusted(manager, "a.good.test")? != serial))?;
    let orders = ca.lines("orders");
    ensure!(orders == ["a.good.test ".to_owned(), format!("a.good.test {id}")], "{orders:?}");

    ca.restart_pebble()?;
    publish(manager, "second", &["b.good.test"], "")?;
    ca.trusted(manager, "b.good.test")?;

    run(&skep, "service rm second")?;
    listed(manager, "b.good.test", "unused")?;
    let before = ca.orders("b.good.test");
    publish(manager, "second", &["b.good.test", "c.good.test"], "")?;
    ca.trusted(manager, "c.good.test")?;
    ca.trusted(manager, "b.good.test")?;
    ensure!(ca.orders("b.good.test") == before, "a service that was created again did not find its certificate");
    holds(!manager.log().contains(KEY))
}

pub(crate) fn from_version_0_3(lab: &Lab) -> Result<()> {
    let ca = Authority::start(lab, &json!({}))?;
    ca.configure_daemons(&json!({}))?;
    let manager = lab.node(1);
    let restart = |variable| {
        restart_with(manager, variable)?;
        wait::until("a manager", || run(manager, "service ls"))
    };
    let account = || run(manager, "secret inspect --format {{.Spec.Labels}} skep.https-account");
    restart_with(manager, "SKEP_TEST_RELEASED_0_3")?;
    form(lab, 1)?;
    publish(manager, "app", &["a.good.test"], "")?;
    let serial = ca.trusted(manager, "a.good.test")?;
    let old_account = account()?;

    restart("SKEP_TEST_SKEP")?;
    publish(manager, "new", &["b.good.test"], "")?;
    ca.trusted(manager, "b.good.test")?;
    ensure!(ca.trusted(manager, "a.good.test")? == serial && account()? == old_account);

    restart("SKEP_TEST_RELEASED_0_3")?;
    publish(manager, "old", &["c.good.test"], "")?;
    ca.trusted(manager, "c.good.test")?;
    holds(ca.orders(".good.test") == 3)
}

pub(crate) fn removal(lab: &Lab) -> Result<()> {
    let ca = Authority::start(lab, &json!({"certificateValidityPeriod": 20}))?;
    ca.configure_daemons(&json!({}))?;
    form(lab, 1)?;
    let manager = lab.node(1);
    publish(manager, "gone", &["gone.good.test"], "")?;
    publish(manager, "kept", &["kept.good.test"], "")?;
    ca.trusted(manager, "gone.good.test")?;
    run(manager, "service rm gone")?;
    wait::until("the certificate's removal", || holds(!run(manager, "secret ls")?.contains("gone.good.test")))?;
    holds(run(manager, "secret ls")?.contains("skep.https.kept.good.test"))
}
