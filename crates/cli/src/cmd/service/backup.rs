//! `service backup`: backs up a service's volumes immediately, using its backup settings.

use crate::client::encode_path_segment;
use crate::cmd::print_warnings;
use crate::flags::service::BackupFlags;
use crate::{Client, CommandResult};
use serde_json::Value;
use skep_api_types::service::BackupResponse;

pub(super) async fn back_up_service(client: &Client, flags: &BackupFlags) -> CommandResult {
    let response: BackupResponse =
        client.post_decoded(&format!("/services/{}/backup", encode_path_segment(&flags.service)), Value::Null).await?;
    for written in &response.written {
        println!("{written}");
    }
    print_warnings(&response.warnings);
    Ok(())
}
