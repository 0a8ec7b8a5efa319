//! Renders notifications in the form that a receiver accepts. Their text is never interpreted as markup or a mention.

use crate::settings::MessageFormat;
use serde_json::{Value, json};
use skep_model::Timestamp;
use skep_model::alerts::Notification;

/// Discord accepts 2,000 characters, and ntfy 4,096 bytes.
const TEXT_BYTES_MAX: usize = 1900;
/// Notifications after this many bytes are listed without their cause.
const DETAILED_BYTES_MAX: usize = 1300;
const TEST_KIND: &str = "test";
/// A notification that has waited this long says when it is from.
const LATE_SECONDS: u64 = 120;

pub(super) struct Message<'a> {
    pub(super) swarm: &'a str,
    /// Empty if there is none.
    pub(super) link: &'a str,
    pub(super) notifications: &'a [Notification],
    /// How many earlier notifications were dropped.
    pub(super) dropped: u64,
}

pub(super) struct Payload {
    pub(super) headers: Vec<(&'static str, &'static str)>,
    pub(super) body: String,
}

pub(super) fn test_notification(at: Timestamp) -> Notification {
    Notification {
        at,
        kind: TEST_KIND.into(),
        subject: "the swarm".into(),
        title: "notifications work".into(),
        cause: "someone has run skep alert test".into(),
        command: "skep alert ls".into(),
        ..Notification::default()
    }
}

impl Message<'_> {
    pub(super) fn render(&self, format: MessageFormat) -> Payload {
        let json =
            |body: Value| Payload { headers: vec![("content-type", "application/json")], body: body.to_string() };
        match format {
            MessageFormat::Json => json(self.to_json()),
            MessageFormat::Teams => {
                // The same hosts serve users' own workflows, which read the fields of the JSON format.
                let mut body = self.to_json();
                body["type"] = "message".into();
                body["attachments"] = json!([adaptive_card(&self.text(str::to_owned))]);
                json(body)
            }
            // Google Chat refuses every field that it does not know.
            MessageFormat::GoogleChat => json(json!({"text": self.text(escape_for_google_chat)})),
            MessageFormat::Slack => json(json!({"text": self.text(escape_for_slack), "mrkdwn": false})),
            MessageFormat::Discord => {
                json(json!({"content": self.text(escape_for_discord), "allowed_mentions": {"parse": []}}))
            }
            MessageFormat::Ntfy => {
                let is_urgent = self.notifications.iter().any(|one| status(one) == "firing");
                let headers = vec![
                    ("content-type", "text/plain; charset=utf-8"),
                    ("title", "skep"),
                    ("priority", if is_urgent { "high" } else { "default" }),
                ];
                Payload { headers, body: self.text(str::to_owned) }
            }
        }
    }

    fn to_json(&self) -> Value {
        let alerts: Vec<Value> = self.notifications.iter().map(to_json).collect();
        json!({
            "swarm": self.swarm, "text": self.text(str::to_owned), "alerts": alerts, "dropped": self.dropped,
            "link": self.link,
        })
    }

    fn text(&self, escape: fn(&str) -> String) -> String {
        let mut text = String::new();
        let mut left_out = self.dropped;
        for one in self.notifications {
            let detailed = escape(&format!("{}{}", self.headline(one), details(one)));
            let entry = match text.len() + detailed.len() {
                ..=DETAILED_BYTES_MAX => detailed,
                _ => escape(&self.headline(one)),
            };
            match text.len() + entry.len() + self.link.len() {
                ..=TEXT_BYTES_MAX => text += &entry,
                _ => left_out += 1,
            }
        }
        if left_out > 0 {
            text += &format!("{left_out} more are left out. Next: skep alert ls");
        }
        format!("{}\n{}", text.trim_end(), self.link).trim_end().to_owned()
    }

    fn headline(&self, one: &Notification) -> String {
        let word = match status(one) {
            "firing" => "PROBLEM",
            "resolved" => "RESOLVED",
            _ => "TEST",
        };
        let is_late = skep_os::now().duration_since(one.at).as_secs() >= LATE_SECONDS;
        let time = if is_late { one.at.to_chrono().format(" (%Y-%m-%d %H:%M UTC)").to_string() } else { String::new() };
        if one.is_removed {
            return format!(
                "[{}] CLOSED: {} no longer exists, which ends its alert {}{time}\n",
                self.swarm, one.subject, one.kind
            );
        }
        format!("[{}] {word}: {}{time}\n", self.swarm, one.title)
    }
}

fn details(one: &Notification) -> String {
    if one.is_resolved { String::new() } else { format!("Cause: {}\nNext: {}\n\n", one.cause, one.command) }
}

fn status(one: &Notification) -> &'static str {
    match (one.kind.as_str(), one.is_resolved) {
        (TEST_KIND, _) => "test",
        (_, true) => "resolved",
        (_, false) => "firing",
    }
}

fn to_json(one: &Notification) -> Value {
    json!({
        "number": one.number, "time": one.at.to_rfc3339(), "status": status(one), "kind": one.kind,
        "subject": one.subject, "title": one.title, "cause": one.cause, "command": one.command,
        "stack": one.stack, "removed": one.is_removed,
    })
}

/// Teams accepts a message without such an attachment, but never shows it. Unlike a `TextBlock`, a `TextRun` has no markup.
fn adaptive_card(text: &str) -> Value {
    let block = |line| json!({"type": "RichTextBlock", "inlines": [{"type": "TextRun", "text": line}]});
    let body: Vec<Value> = text.lines().filter(|line| !line.is_empty()).map(block).collect();
    json!({
        "contentType": "application/vnd.microsoft.card.adaptive",
        "content": {"type": "AdaptiveCard", "version": "1.2", "body": body},
    })
}

/// Google Chat has no escapes, so the characters of mentions, links and code are replaced by similar ones.
fn escape_for_google_chat(text: &str) -> String {
    text.replace('<', "‹").replace('>', "›").replace('`', "'")
}

fn escape_for_slack(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

fn escape_for_discord(text: &str) -> String {
    let escape = |character: char| "\\*_~`|<>[]#".contains(character).then_some('\\').into_iter().chain([character]);
    text.chars().flat_map(escape).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(cause: &str) -> Notification {
        Notification {
            kind: "crash-loop".into(),
            title: "service shop_web is in a crash loop".into(),
            cause: cause.into(),
            ..test_notification(skep_os::now())
        }
    }

    fn field(notifications: &[Notification], format: MessageFormat, name: &str) -> String {
        let body = Message { swarm: "live", link: "", notifications, dropped: 0 }.render(format).body;
        serde_json::from_str::<Value>(&body).unwrap()[name].as_str().unwrap().to_owned()
    }

    #[test]
    fn a_users_text_is_no_markup() {
        let one = [problem("<!channel> [a](b) & \"c\"")];
        assert!(
            field(&one, MessageFormat::Slack, "text").contains("Cause: &lt;!channel&gt; [a](b) &amp; \"c\"\nNext: ")
        );
        assert!(field(&one, MessageFormat::Discord, "content").contains(r"shop\_web is in a crash loop"));
        assert!(field(&one, MessageFormat::Discord, "content").contains(r"\<!channel\> \[a\](b)"));
    }

    #[test]
    fn many_notifications_fit_one_message() {
        let many = vec![problem(&"*".repeat(400)); 100];
        let text = field(&many, MessageFormat::Discord, "content");
        assert!(text.len() <= 2000 && text.contains("Cause: "), "{text}");
        let shown = text.matches("PROBLEM").count();
        assert!(text.ends_with(&format!("\n{} more are left out. Next: skep alert ls", 100 - shown)), "{text}");
    }

    #[test]
    fn teams_gets_a_card_and_google_chat_nothing_but_text() {
        let notifications = &[problem("<users/all>")];
        let message = Message { swarm: "live", link: "", notifications, dropped: 0 };
        let body = |format| serde_json::from_str::<Value>(&message.render(format).body).unwrap();
        let teams = body(MessageFormat::Teams);
        assert_eq!([&teams["type"], &teams["swarm"]], ["message", "live"]);
        let run = &teams["attachments"][0]["content"]["body"][1]["inlines"][0];
        assert_eq!(*run, json!({"type": "TextRun", "text": "Cause: <users/all>"}));
        let text = "[live] PROBLEM: service shop_web is in a crash loop\nCause: ‹users/all›\nNext: skep alert ls";
        assert_eq!(body(MessageFormat::GoogleChat), json!({"text": text}));
    }
}
