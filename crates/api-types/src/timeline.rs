//! The response of `GET /skep/stacks/NAME/events`.

use crate::wire;

wire! {
    pub Timeline {
        /// In time order.
        events: Vec<StackEvent>,
        /// Names each manager whose records are missing.
        warnings: Vec<String>,
    }
}

wire! {
    pub StackEvent {
        /// RFC 3339.
        time: String,
        /// Such as `release` or `crash`.
        kind: String,
        /// Empty if it concerns the whole stack.
        service: String,
        is_problem: bool,
        message: String,
    }
}
