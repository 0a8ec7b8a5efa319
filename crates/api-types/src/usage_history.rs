//! The past usage of services, stacks and nodes.

use crate::wire;
use std::collections::BTreeMap;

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

wire! {
    /// The response of `GET /skep/requests`.
    pub RequestHistory {
        /// When the first period began, in Unix seconds. The last one has not ended.
        start: u64,
        step_seconds: u64,
        stacks: BTreeMap<String, StackRequests>,
        warnings: Vec<String>,
    }
}

wire! {
    /// One count for each period.
    pub StackRequests {
        requests: Vec<u64>,
        errors: Vec<u64>,
    }
}
