//! The link at the end of a message. If it leads to the console, it opens the stack that the message is about.

use skep_manager::ControlApi;
use skep_model::alerts::Notification;
use std::net::{IpAddr, SocketAddr};

/// Returns the URL of this manager's console, which listens on `listener`, unless only this host can reach it.
pub(super) fn console_url(control: &ControlApi, listener: &str) -> Option<String> {
    let (host, port) = listener.rsplit_once(':')?;
    let address = match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(address) if !address.is_unspecified() => address,
        Err(_) if !host.is_empty() => return (host != "localhost").then(|| format!("https://{listener}")),
        _ => control.node(control.node_id().as_str()).ok()?.status.address.parse().ok()?,
    };
    let reachable = SocketAddr::new(address, port.parse().ok()?);
    (!address.is_loopback()).then(|| format!("https://{reachable}"))
}

/// A `link` with a path leads to a page that the operator has chosen, and stays as it is.
pub(super) fn link_for(link: &str, notifications: &[Notification]) -> String {
    let origin = link.trim_end_matches('/');
    let is_origin = origin.split_once("://").is_some_and(|(_, rest)| !rest.contains(['/', '?', '#']));
    let is_name = |stack: &str| stack.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    match notifications {
        [Notification { stack, at, .. }, rest @ ..]
            if is_origin && !stack.is_empty() && is_name(stack) && rest.iter().all(|other| other.stack == *stack) =>
        {
            format!("{origin}/#/stack/{stack}/timeline/{}", at.as_secs())
        }
        _ => link.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::Timestamp;

    #[test]
    fn only_a_message_about_one_stack_links_to_its_timeline() {
        let about =
            |stack: &str| Notification { stack: stack.into(), at: Timestamp(7_000_000_000), ..Default::default() };
        let console = "https://console.test:8443/";
        assert_eq!(link_for(console, &[about("shop"), about("shop")]), format!("{console}#/stack/shop/timeline/7"));
        for (link, stacks) in
            [(console, ["shop", "blog"]), (console, ["", ""]), ("https://wiki.test/help", ["shop"; 2])]
        {
            assert_eq!(link_for(link, &stacks.map(about)), link);
        }
        assert_eq!(link_for("", &[about("shop")]), "");
    }
}
