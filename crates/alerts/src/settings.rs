//! Where notifications and heartbeats go. The URLs contain tokens, so they are never shown.

use skep_manager::ControlApi;
use skep_model::alerts::{AlertLedger, AlertSettings};
use skep_model::feature_level::FeatureLevel;
use skep_model::job_records::OF_SWARM;
use skep_model::{Error, Result};
use url::Url;

const URL_LENGTH_MAX: usize = 2048;
const NAME_LENGTH_MAX: usize = 64;
const LINK_LENGTH_MAX: usize = 200;
const STACKS_MAX: usize = 100;
/// The first level whose leaders send notifications.
const LEVEL_MIN: FeatureLevel = FeatureLevel(0, 4);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MessageFormat {
    Json,
    Slack,
    Discord,
    Ntfy,
    Teams,
    GoogleChat,
}

impl MessageFormat {
    const ALL: [Self; 6] = [Self::Json, Self::Slack, Self::Discord, Self::Ntfy, Self::Teams, Self::GoogleChat];

    pub fn name(self) -> &'static str {
        match self {
            Self::Json => "json",
            Self::Slack => "slack",
            Self::Discord => "discord",
            Self::Ntfy => "ntfy",
            Self::Teams => "teams",
            Self::GoogleChat => "google-chat",
        }
    }

    fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|format| format.name() == name)
    }
}

pub fn read_settings(control: &ControlApi) -> AlertSettings {
    control.swarm_record()
}

/// Returns the chosen format, or else the one that the webhook's host name suggests.
pub fn message_format(url: &str, chosen: &str) -> MessageFormat {
    MessageFormat::from_name(chosen).unwrap_or_else(|| {
        let url = Url::parse(url).ok();
        let labels: Vec<&str> = url.iter().filter_map(Url::host_str).flat_map(|host| host.split('.')).collect();
        match labels[..] {
            ["hooks", "slack", ..] => MessageFormat::Slack,
            [.., "discord" | "discordapp", "com"] => MessageFormat::Discord,
            ["ntfy", ..] => MessageFormat::Ntfy,
            [.., "logic", "azure", "com"] | [.., "api", "powerplatform", "com"] | [.., "webhook", "office", "com"] => {
                MessageFormat::Teams
            }
            ["chat", "googleapis", "com"] => MessageFormat::GoogleChat,
            _ => MessageFormat::Json,
        }
    })
}

/// Returns the chosen name, or else the start of the swarm's ID.
pub fn swarm_name(settings: &AlertSettings, control: &ControlApi) -> String {
    match settings.name.as_str() {
        "" => control.redacted_cluster().map(|cluster| format!("swarm {:.8}", cluster.id.as_str())).unwrap_or_default(),
        name => name.to_owned(),
    }
}

/// Changes the stored settings.
///
/// # Errors
/// The result is invalid, a manager is too old, or the change cannot be committed.
pub async fn update_settings(control: &ControlApi, change: impl Fn(&mut AlertSettings)) -> Result<()> {
    let committed = control.change_job_records(|changes| {
        let mut settings: AlertSettings = changes.read(OF_SWARM);
        change(&mut settings);
        validate(&settings)?;
        if settings.has_receiver() {
            require_managers_of(control, LEVEL_MIN, "notifications")?;
        }
        if settings.is_muted(skep_os::now()) || !settings.stacks.is_empty() || !settings.link.is_empty() {
            require_managers_of(control, FeatureLevel::ALERT_ROUTING, "a mute, a link and the webhooks of stacks")?;
        }
        if let Some(MessageFormat::Teams | MessageFormat::GoogleChat) = MessageFormat::from_name(&settings.format) {
            require_managers_of(control, FeatureLevel::ALERT_ROUTING, "the formats teams and google-chat")?;
        }
        if settings.webhook.is_empty() {
            // A later webhook hears of the problems that exist then.
            changes.remove::<AlertLedger>(OF_SWARM);
        }
        changes.put(OF_SWARM, settings)
    });
    committed.await
}

fn validate(settings: &AlertSettings) -> Result<()> {
    validate_stacks(settings)?;
    let urls = [("webhook", &settings.webhook), ("heartbeat", &settings.heartbeat), ("link", &settings.link)];
    for (what, url) in urls.into_iter().chain(settings.stacks.values().map(|webhook| ("webhook", &webhook.url))) {
        let is_http = Url::parse(url).is_ok_and(|url| matches!(url.scheme(), "http" | "https"));
        let is_one_word = url.len() <= URL_LENGTH_MAX && !url.contains(char::is_whitespace);
        if !(url.is_empty() || (is_http && is_one_word)) {
            return Err(Error::invalid(format!("the {what} is not a URL: give one such as https://HOST/PATH")));
        }
    }
    if settings.link.len() > LINK_LENGTH_MAX {
        return Err(Error::invalid(format!("the link must have at most {LINK_LENGTH_MAX} characters")));
    }
    let mut formats = settings.stacks.values().map(|webhook| &webhook.format).chain([&settings.format]);
    if formats.any(|format| !format.is_empty() && MessageFormat::from_name(format).is_none()) {
        return Err(Error::invalid("the format is unknown: give json, slack, discord, ntfy, teams or google-chat"));
    }
    if settings.name.chars().count() > NAME_LENGTH_MAX || settings.name.contains(char::is_control) {
        return Err(Error::invalid(format!("the name must be one line of at most {NAME_LENGTH_MAX} characters")));
    }
    Ok(())
}

fn validate_stacks(settings: &AlertSettings) -> Result<()> {
    if settings.stacks.len() > STACKS_MAX {
        return Err(Error::invalid(format!("at most {STACKS_MAX} stacks can have a webhook of their own")));
    }
    for (stack, webhook) in &settings.stacks {
        let is_name = stack.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        if !is_name || !(1..=NAME_LENGTH_MAX).contains(&stack.len()) {
            return Err(Error::invalid("--stack needs the name of one stack"));
        }
        if webhook.url.is_empty() {
            return Err(Error::invalid(format!("stack {stack} has no webhook: give one with --webhook")));
        }
        if settings.webhook.is_empty() {
            return Err(Error::invalid(format!(
                "the webhook of stack {stack} needs one for the swarm too, which gets all other alerts: set that \
                 first, and remove it last"
            )));
        }
    }
    Ok(())
}

/// Returns the scheme, host and port of a URL, which are safe to show. It is empty for an empty URL.
pub fn origin(url: &str) -> String {
    Url::parse(url).map(|url| url.origin().ascii_serialization()).unwrap_or_default()
}

fn require_managers_of(control: &ControlApi, needed: FeatureLevel, what: &str) -> Result<()> {
    let mut managers = control.nodes().into_iter().filter(|node| node.manager_status.is_some());
    match managers.find(|node| node.feature_level().is_some_and(|level| level < needed)) {
        Some(old) => Err(Error::conflict(format!(
            "{what} need skep {needed} on every manager: upgrade {}",
            old.description.hostname
        ))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_webhook(url: &str) -> AlertSettings {
        AlertSettings { webhook: url.into(), ..AlertSettings::default() }
    }

    #[test]
    fn the_host_name_suggests_the_format() {
        for (url, format) in [
            ("https://hooks.slack.com/services/T/B/x", "slack"),
            ("https://canary.discord.com/api/webhooks/1/x", "discord"),
            ("https://:token@ntfy.example.com/topic", "ntfy"),
            ("https://prod-1.westus.logic.azure.com:443/workflows/x", "teams"),
            ("https://a.b.environment.api.powerplatform.com/powerautomate/x", "teams"),
            ("https://chat.googleapis.com/v1/spaces/x/messages?key=y", "google-chat"),
            ("http://example.com/discord.com", "json"),
        ] {
            assert_eq!(message_format(url, "").name(), format);
        }
    }

    #[test]
    fn neither_an_error_nor_an_origin_quotes_a_token() {
        for url in ["example.com/token", "ftp://example.com/token", "https://example.com/token\nhttps://other"] {
            assert!(!validate(&with_webhook(url)).unwrap_err().message.contains("token"));
        }
        assert_eq!(origin("https://user:token@example.com:8443/token?token"), "https://example.com:8443");
    }
}
