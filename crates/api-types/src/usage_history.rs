//! Responses of `GET /services/NAME/usage` and `GET /nodes/NAME/usage`.

use crate::wire;

wire! {
    pub UsageHistory {
        /// The length of each period.
        step_seconds: u64,
        /// In time order. A period in which nothing was recorded is left out.
        periods: Vec<UsagePeriod>,
        /// Names each node whose share is missing.
        warnings: Vec<String>,
    }
}

wire! {
    pub UsagePeriod {
        /// In Unix seconds.
        start: u64,
        /// The average number of busy processors.
        processors: f64,
        memory_bytes: f64,
        disk_bytes: f64,
        task_starts: f64,
        requests: f64,
        errors: f64,
        /// The average time until a response began.
        response_seconds: f64,
    }
}
