//! `service backup`: runs a service's backup plan now.

use super::service_response::print_warnings;
use crate::cell::text;
use crate::client::encode_segment;
use crate::flags::service::Backup;
use crate::{Client, Outcome};
use serde_json::Value;

pub(super) async fn run(client: &Client, flags: &Backup) -> Outcome {
    let response = client.post(&format!("/services/{}/backup", encode_segment(&flags.service)), Value::Null).await?;
    for written in response["Written"].as_array().into_iter().flatten() {
        println!("{}", text(written));
    }
    print_warnings(&response);
    Ok(())
}
