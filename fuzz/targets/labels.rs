//! Fuzzes the `skep.*` service labels: schedules and HTTPS routes. Also fuzzes the htpasswd files that they name.

#![no_main]

use libfuzzer_sys::fuzz_target;
use skep_cluster::cron_schedule::CronSchedule;
use skep_model::Timestamp;
use skep_model::https_routing::{HttpsRoute, ROUTES_LABEL};

fuzz_target!(|input: (i64, &str)| {
    let at = Timestamp(input.0 & i64::MAX);
    let text = input.1;
    if let Ok(timetable) = CronSchedule::parse(text, "Europe/Berlin") {
        assert!(timetable.next_run_after(at).is_none_or(|next| next > at));
    }
    if let Ok(users) = skep_model::route_settings::parse_htpasswd(text.as_bytes()) {
        assert!(users.iter().all(|entry| !entry.user.is_empty() && !entry.hash.is_empty()));
    }
    for route in HttpsRoute::from_labels(&[(ROUTES_LABEL.to_owned(), text.to_owned())].into()).unwrap_or_default() {
        assert!(route.host.bytes().all(|byte| byte.is_ascii_graphic() && !byte.is_ascii_uppercase()));
    }
});
