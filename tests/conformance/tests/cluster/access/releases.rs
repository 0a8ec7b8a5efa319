//! The releases of an identity: through an upgrade, and without its rights.

use super::User;
use crate::everyday::common::{becomes, form, own, refused, restart_with, run};
use anyhow::{Result, ensure};
use skep_conformance::{Lab, wait};

fn write_version(user: &User<'_>, version: u32, more: &str) -> Result<()> {
    let web = format!(
        "image: busybox, init: true, command: sleep 9999, environment: {{V: {version}}}, \
         deploy: {{update_config: {{monitor: 100ms}}}}{more}"
    );
    user.write("compose.yaml", &format!("name: shop\nservices:\n  web: {{{web}}}\n"))
}

/// A key and releases of 0.4 go through an upgrade, a downgrade, and the migration to the stored kinds.
pub(super) fn of_0_4(lab: &Lab) -> Result<()> {
    let skep = own(lab.node(1));
    restart_with(lab.node(1), "SKEP_TEST_RELEASED_0_4")?;
    form(lab, 1)?;
    let ci = User::with_key(lab, "ci", "--role deploy --stack shop")?;
    run(&skep, "alert config --name kept-name")?;
    let older = ("SKEP_TEST_RELEASED_0_4", "skep-0.4");
    let own_version = ("SKEP_TEST_SKEP", concat!("skep-", env!("CARGO_PKG_VERSION")));
    for ((program, version), number) in [older, own_version, older, own_version].into_iter().zip(1..) {
        restart_with(lab.node(1), program)?;
        becomes(version, || ci.ok("node inspect h1"))?;
        write_version(&ci, number, "")?;
        ensure!(ci.ok("deploy")?.contains(&format!("runs release {number}")));
    }
    let history = || ci.ok("stack history --format {{.Release}}{{.Status}}{{.CreatedAt}}{{.Author}}");
    let before = history()?;
    ci.ok("env set --stage TOKEN=x")?;
    // Only a release of the stored kind has its name as its ID.
    becomes("skep.release.shop.1", || ci.ok("secret ls -q --filter label=com.docker.stack.namespace=shop"))?;
    ensure!(history()? == before && run(&skep, "alert config")?.contains("kept-name"));
    ci.ok("stack rollback 1")?;
    ensure!(ci.ok("exec shop_web.1 env")?.contains("V=1"));
    lab.node(1).ok(&["stack", "rm", "shop"])?;
    ci.refused("stack history", "has no releases")
}

pub(super) fn have_only_its_rights(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let skep = own(lab.node(1));
    let ci = User::with_key(lab, "ci", "--role deploy --stack shop --host shop.test")?;
    ci.write("page", "own")?;
    wait::until("the key's port", || ci.ok("config create shop_page page"))?;
    write_version(&ci, 1, ", x-skep: {https-error-page: page}")?;
    ci.ok("deploy")?;
    for version in 2..=4 {
        write_version(&ci, version, "")?;
        ci.ok("deploy")?;
    }
    ci.ok("config rm shop_page")?;
    skep.ok_with_input(&["config", "create", "page", "-"], "of the administrator")?;
    refused(&skep, "stack rollback shop 1", "was written by a limited identity")?;

    // The second service is due only after the identity is gone.
    let waiting = ", depends_on: {migrate: {condition: service_completed_successfully}}}\n  \
                   migrate: {image: busybox, init: true, command: sleep 9999";
    write_version(&ci, 5, waiting)?;
    ci.ok("deploy --detach")?;
    run(&skep, "access rm ci")?;
    refused(&skep, "stack watch shop", "has been removed or has expired")?;
    ensure!(run(&skep, "exec shop_web.1 env")?.contains("V=4"));
    Ok(())
}
