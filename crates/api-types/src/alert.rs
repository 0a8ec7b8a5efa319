//! The swarm's problems and their notifications, under `/skep/alerts`.

use crate::wire;

wire! {
    /// A problem that exists now.
    pub Alert {
        /// Such as `crash-loop`.
        kind: String,
        subject: String,
        /// The stack of the subject, or empty.
        stack: String,
        title: String,
        cause: String,
        /// What to run next.
        command: String,
        /// Whether routine work explains it for now, such as a first start, a restore or a reboot.
        is_expected: bool,
        /// When its notification was queued, in RFC 3339. Empty without a webhook, and while the problem is new.
        reported_at: String,
    }
}

wire! {
    /// Where notifications go. Of each URL, only the scheme, host and port are shown.
    pub AlertSettings {
        webhook: String,
        format: String,
        heartbeat: String,
        name: String,
        /// Why the last request failed; empty if it succeeded.
        webhook_error: String,
        heartbeat_error: String,
        /// The number of notifications that the webhook has not accepted yet.
        queued: u64,
        link: String,
        /// In RFC 3339; empty unless notifications are muted now.
        muted_until: String,
        stacks: Vec<StackWebhook>,
    }
}

wire! {
    /// The webhook that gets the notifications about one stack.
    pub StackWebhook {
        stack: String,
        webhook: String,
        format: String,
        error: String,
    }
}

wire! {
    /// An absent field keeps its setting, and an empty one clears it.
    pub AlertSettingsChange {
        webhook: Option<String>,
        format: Option<String>,
        heartbeat: Option<String>,
        name: Option<String>,
        link: Option<String>,
        /// For how long from now nothing is sent; 0 ends a mute.
        mute_seconds: Option<u64>,
        stack: Option<StackWebhookChange>,
    }
}

wire! {
    pub StackWebhookChange {
        name: String,
        webhook: Option<String>,
        format: Option<String>,
    }
}
