//! `service backup`: backs up a service's volumes immediately, using its backup settings.

use crate::client::encode_segment;
use crate::cmd::print_warnings;
use crate::flags::service::Backup;
use crate::{Client, Outcome};
use serde_json::Value;
use skep_api_types::service::BackupResponse;

pub(super) async fn run(client: &Client, flags: &Backup) -> Outcome {
    let response: BackupResponse =
        client.post_as(&format!("/services/{}/backup", encode_segment(&flags.service)), Value::Null).await?;
    for written in &response.written {
        println!("{written}");
    }
    print_warnings(&response.warnings);
    Ok(())
}
