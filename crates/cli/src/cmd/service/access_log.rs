//! `service access-log`, which Docker does not have.

use crate::client::{build_query_string, encode_path_segment};
use crate::flags::service::AccessLogFlags;
use crate::{Client, CommandResult, output, stream};
use anyhow::{Context, anyhow};
use chrono::Utc;
use serde::Deserialize;
use tokio::io::{AsyncBufReadExt, BufReader};

const STDOUT: u8 = 1;

/// The line that stands for a node whose log is missing.
#[derive(Deserialize)]
struct UnavailableNode {
    node: String,
    unavailable: String,
}

pub(crate) async fn show_access_log(client: &Client, flags: &AccessLogFlags) -> CommandResult {
    let since = crate::cmd::system::parse_time_argument(&flags.since, Utc::now())?;
    let follow = if flags.follow { "1" } else { "" };
    let options = build_query_string(&[("follow", follow), ("tail", &flags.tail), ("since", &since)]);
    let path = format!("/services/{}/access-log{options}", encode_path_segment(&flags.service));
    let response = stream::get_streaming_response(client, &path).await?;
    let mut lines = BufReader::new(stream::body_reader(response)).lines();
    let mut is_complete = true;
    while let Some(line) = lines.next_line().await.context("the connection to the daemon broke")? {
        match serde_json::from_str(&line) {
            Ok(UnavailableNode { node, unavailable }) => {
                eprintln!("cannot read the access log of node {node}: {unavailable}");
                is_complete = false;
            }
            Err(_is_a_request) => output::write_stdout_or_stderr(STDOUT, format!("{line}\n").as_bytes())?,
        }
    }
    if is_complete { Ok(()) } else { Err(anyhow!("the access log is incomplete").into()) }
}
