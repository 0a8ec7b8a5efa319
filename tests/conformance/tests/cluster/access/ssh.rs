//! An SSH key that is restricted to an identity.

use crate::node_add::with_laptop;
use anyhow::{Result, ensure};
use skep_conformance::Lab;

pub(super) fn restricted_key(lab: &Lab) -> Result<()> {
    with_laptop(lab, |laptop, servers| {
        laptop.shell("skep node add root@one")?;
        let create = "skep access create ci --role deploy --stack shop --ssh-key ~/.ssh/id_ed25519.pub";
        let line = laptop.shell(create)?;
        servers[0].write("/etc/ssh/authorized_keys", &line)?;
        laptop.shell("echo key | skep -H ssh://root@one secret create shop_key -")?;
        let refusal = laptop.shell("! skep -H ssh://root@one swarm join-token manager 2>&1")?;
        ensure!(refusal.contains("ci has the role deploy"), "{refusal}");
        for command in ["ssh root@one touch /tmp/escaped", "skep -H ssh://root@one console rmuser ann"] {
            let refusal = laptop.shell(&format!("! {command} </dev/null 2>&1"))?;
            ensure!(refusal.contains("cannot run commands on the server"), "{refusal}");
        }
        let log = servers[0].shell("test ! -e /tmp/escaped; skep access log --filter who=ci")?;
        ensure!(log.contains("shop_key") && log.contains(&lab.node(2).address()), "{log}");

        // The key that is still installed does not work for a new identity of the same name.
        servers[0].shell("skep access rm ci; skep access create ci --role admin --console")?;
        let refusal = laptop.shell("! skep -H ssh://root@one service ls 2>&1")?;
        ensure!(refusal.contains("has been removed"), "{refusal}");
        Ok(())
    })
}
