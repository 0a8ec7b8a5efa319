//! The A and AAAA records of routes follow the live nodes.

use super::authority::{Authority, TSIG_SECRET, publish, publish_command};
use crate::everyday::common::{becomes, form, own, refused, run, shell};
use anyhow::{Result, ensure};
use serde_json::json;
use skep_conformance::{Lab, wait};

pub(crate) fn follow_the_nodes(lab: &mut Lab) -> Result<()> {
    let authority = Authority::start(lab, &json!({}))?;
    form(lab, 1)?;
    let manager = lab.node(1);
    let skep = &own(manager);
    let server = authority.node.address();
    let knot = format!("RFC2136_NAMESERVER={server}\nRFC2136_TSIG_KEY=skep\nRFC2136_TSIG_SECRET={TSIG_SECRET}");
    let cloudflare = format!("CF_BASE_URL=http://{server}:14080\nCF_DNS_API_TOKEN=cloudflare-token");
    let flags = "--https-challenge none --https-records keep";
    refused(skep, &publish_command("bare", &["bare.test"], flags), "needs a DNS provider")?;
    for (name, secret, hosts) in
        [("knot", knot, &["app.test", "*.good.test", "*.hosted.test"][..]), ("cloudflare", cloudflare, &["cdn.test"])]
    {
        skep.ok_with_input(&["secret", "create", name, "-"], &secret)?;
        publish(manager, name, hosts, &format!("{flags} --https-dns {name}"))?;
    }
    becomes("skep.public-address", || run(skep, "service why cloudflare"))?;
    lab.set_provider_firewall("oifname p3 tcp dport { 80, 443 } drop")?;
    for (node, addresses) in [("h1", "10.99.0.1"), ("h2", "10.99.0.2,fd99::2"), ("h3", "10.99.0.3")] {
        run(skep, &format!("node update --label-add skep.public-address={addresses} {node}"))?;
    }
    let point_to = |names: &[&str], expected: &str| {
        names.iter().try_for_each(|name| {
            wait::until(&format!("{name} to point to {expected}"), || {
                let found = authority.knotc(&format!("zone-read test '{name}' | cut -d' ' -f5 | sort | xargs"))?;
                ensure!(found == expected, "{found}: {:?}", run(skep, "service why knot"));
                Ok(())
            })
        })
    };
    let all = "10.99.0.1 10.99.0.2 10.99.0.3 fd99::2";
    let kept = ["app", "cdn"];
    point_to(&kept, all)?;
    becomes("take-over", || run(skep, "service why knot"))?;
    point_to(&["*.good"], "10.99.0.1")?;
    run(skep, "service update -d --https-records take-over knot")?;
    point_to(&["*.good", "*.hosted"], all)?;
    lab.cut(&[2])?;
    point_to(&kept, "10.99.0.1 10.99.0.3")?;
    run(skep, "node update --availability drain h3")?;
    point_to(&kept, "10.99.0.1")?;
    shell(manager, "iptables -A INPUT -p tcp --dport 443 -j DROP")?;
    becomes("its records stay", || run(skep, "service why knot"))?;
    point_to(&kept, "10.99.0.1")?;
    lab.mend(&[2])?;
    point_to(&kept, "10.99.0.2 fd99::2")?;
    becomes("leaves out h1 (10.99.0.1)", || run(skep, "service why knot"))?;

    // A leader that is cut off from an IP family still reaches itself.
    lab.set_provider_firewall("")?;
    for node in (1..=3).map(|number| lab.node(number)) {
        shell(node, &format!("ip address add 198.51.100.{}/24 dev eth0", node.number()))?;
        shell(node, &format!("ip address add 2001:db8::{}/64 dev eth0 nodad", node.number()))?;
        run(skep, &format!("node update --availability active --label-rm skep.public-address {}", node.name()))?;
    }
    point_to(&kept, "198.51.100.2 198.51.100.3 2001:db8::1 2001:db8::2 2001:db8::3")?;
    shell(manager, "ip6tables -A INPUT -i eth0 -p tcp -j DROP")?;
    point_to(&kept, "198.51.100.2 198.51.100.3 2001:db8::2 2001:db8::3")
}
