//! A folder in a bucket of an S3-compatible store.

use crate::context::http_client;
use axum::body::Body;
use http::{Method, header};
use http_body_util::BodyExt;
use rusty_s3::actions::{CreateMultipartUpload, ListObjectsV2};
use rusty_s3::{Credentials, S3Action, UrlStyle};
use skep_identity::innermost_text;
use skep_model::secret::Secret;
use skep_model::{Error, Result};
use std::time::Duration;
use url::Url;

/// Life of a signed URL.
const SIGNED_FOR: Duration = Duration::from_secs(900);
/// Bytes of the first parts. Each hundredth is larger by as much, so that S3's 10,000 parts hold 3.8 TiB.
const PART_BYTES: usize = 8 << 20;
const PARTS_MAX: u16 = 10_000;
const ATTEMPTS: u32 = 3;
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const ANSWER_BYTES_MAX: usize = 8 << 20;

pub(crate) struct Bucket {
    bucket: rusty_s3::Bucket,
    credentials: Credentials,
    /// Empty, or with a slash at its end.
    folder: String,
    client: reqwest::Client,
}

/// Reads a value of a file of variables, or of AWS's credentials file.
fn setting<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let pairs = text
        .trim_start_matches('\u{feff}')
        .lines()
        .filter_map(|line| line.trim().trim_start_matches("export ").split_once('='));
    let mut values = pairs.filter(|(key, _)| key.trim().eq_ignore_ascii_case(name));
    values.next().map(|(_, value)| value.trim().trim_matches(['"', '\''])).filter(|value| !value.is_empty())
}

fn malformed<E>(_: E) -> Error {
    Error::unavailable("the store's answer is not S3's")
}

impl Bucket {
    /// `place` is `https://HOST/BUCKET[/FOLDER]`.
    pub(crate) fn new(place: &str, keys: &Secret) -> Result<Self> {
        let bad_place = || Error::invalid("give the bucket as https://HOST/BUCKET[/FOLDER]");
        let mut endpoint = Url::parse(place).map_err(|_| bad_place())?;
        let path = endpoint.path().trim_matches('/').to_owned();
        let (name, folder) =
            path.split_once('/').map_or((path.as_str(), String::new()), |(name, folder)| (name, format!("{folder}/")));
        endpoint.set_path("/");
        let text = String::from_utf8_lossy(&keys.spec.data);
        let (Some(key), Some(secret)) = (setting(&text, "AWS_ACCESS_KEY_ID"), setting(&text, "AWS_SECRET_ACCESS_KEY"))
        else {
            let name = &keys.spec.name;
            return Err(Error::invalid(format!(
                "secret {name} needs the lines AWS_ACCESS_KEY_ID=… and AWS_SECRET_ACCESS_KEY=…, in UTF-8"
            )));
        };
        let region = ["AWS_REGION", "AWS_DEFAULT_REGION", "region"]
            .iter()
            .find_map(|name| setting(&text, name))
            .unwrap_or("us-east-1");
        let bucket = rusty_s3::Bucket::new(endpoint, UrlStyle::Path, name.to_owned(), region.to_owned()).ok();
        let bucket = bucket.filter(|_| !name.is_empty()).ok_or_else(bad_place)?;
        Ok(Self { bucket, credentials: Credentials::new(key, secret), folder, client: http_client(None)? })
    }

    /// Lists the names in the folder that begin with `start`.
    pub(crate) async fn list(&self, start: &str) -> Result<Vec<String>> {
        let (mut names, mut token) = (Vec::new(), None::<String>);
        loop {
            let mut action = self.bucket.list_objects_v2(Some(&self.credentials));
            action.with_prefix(format!("{}{start}", self.folder));
            token.take().into_iter().for_each(|token| action.with_continuation_token(token));
            let page =
                ListObjectsV2::parse_response(&self.call(Method::GET, action.sign(SIGNED_FOR), Vec::new()).await?.1)
                    .map_err(malformed)?;
            // The library asks for encoded keys, and some stores ignore that; no name of ours has a percent sign.
            let keys = page
                .contents
                .iter()
                .map(|object| percent_encoding::percent_decode_str(&object.key).decode_utf8_lossy());
            names.extend(keys.filter_map(|key| key.strip_prefix(&self.folder).map(str::to_owned)));
            token = page.next_continuation_token.filter(|token| !token.is_empty());
            if token.is_none() {
                return Ok(names);
            }
        }
    }

    /// Uploads in parts. The object exists only once it is whole.
    pub(crate) async fn upload(&self, name: &str, content: Body) -> Result<()> {
        let (key, keys) = (format!("{}{name}", self.folder), Some(&self.credentials));
        let begun = self
            .call(Method::POST, self.bucket.create_multipart_upload(keys, &key).sign(SIGNED_FOR), Vec::new())
            .await?;
        let upload = CreateMultipartUpload::parse_response(&begun.1).map_err(malformed)?;
        let uploaded = async {
            let tags = self.upload_parts(&key, upload.upload_id(), content).await?;
            let action =
                self.bucket.complete_multipart_upload(keys, &key, upload.upload_id(), tags.iter().map(String::as_str));
            self.call(Method::POST, action.sign(SIGNED_FOR), action.body().into()).await.map(drop)
        };
        let uploaded = uploaded.await;
        if uploaded.is_err() {
            let abort = self.bucket.abort_multipart_upload(keys, &key, upload.upload_id()).sign(SIGNED_FOR);
            // The first failure is the one to tell.
            drop(self.call(Method::DELETE, abort, Vec::new()).await);
        }
        uploaded
    }

    /// Returns the parts' entity tags.
    async fn upload_parts(&self, key: &str, upload: &str, mut content: Body) -> Result<Vec<String>> {
        let (mut tags, mut is_over) = (Vec::new(), false);
        for number in 1..=PARTS_MAX {
            let mut part = Vec::new();
            while !is_over && part.len() < PART_BYTES * (1 + usize::from(number) / 100) {
                match content
                    .frame()
                    .await
                    .transpose()
                    .map_err(|_| Error::unavailable("the volume's stream broke off"))?
                {
                    Some(frame) => part.extend_from_slice(&frame.into_data().unwrap_or_default()),
                    None => is_over = true,
                }
            }
            if part.is_empty() {
                return Ok(tags);
            }
            let url = self.bucket.upload_part(Some(&self.credentials), key, number, upload).sign(SIGNED_FOR);
            tags.push(self.call(Method::PUT, url, part).await?.0);
        }
        Err(Error::invalid("the backup is larger than a store takes"))
    }

    pub(crate) async fn remove(&self, name: &str) -> Result<()> {
        let url =
            self.bucket.delete_object(Some(&self.credentials), &format!("{}{name}", self.folder)).sign(SIGNED_FOR);
        self.call(Method::DELETE, url, Vec::new()).await.map(drop)
    }

    /// Returns the answer's entity tag and text. No error names the URL, which is signed.
    async fn call(&self, method: Method, url: Url, body: Vec<u8>) -> Result<(String, String)> {
        let (body, mut attempt) = (bytes::Bytes::from(body), 0);
        loop {
            attempt += 1;
            let request = self.client.request(method.clone(), url.clone()).header(header::CONTENT_LENGTH, body.len());
            let failure = match request.body(body.clone()).send().await {
                Ok(answer) => {
                    let (head, body) = http::Response::from(answer).into_parts();
                    let body = http_body_util::Limited::new(body, ANSWER_BYTES_MAX)
                        .collect()
                        .await
                        .map_err(malformed)?
                        .to_bytes();
                    let text = String::from_utf8_lossy(&body).into_owned();
                    // The end of an upload may fail after its status has said 200.
                    let code = text
                        .split_once("<Error>")
                        .and_then(|(_, error)| error.split_once("<Code>")?.1.split('<').next());
                    if head.status.is_success() && code.is_none() {
                        let tag = head.headers.get(header::ETAG).and_then(|tag| tag.to_str().ok());
                        return Ok((tag.unwrap_or_default().to_owned(), text));
                    }
                    attempt = if head.status.is_client_error() { ATTEMPTS } else { attempt };
                    format!("{} {}", head.status, code.unwrap_or_default())
                }
                Err(error) => innermost_text(&error.without_url()),
            };
            if attempt == ATTEMPTS {
                return Err(Error::unavailable(format!("bucket {}: {}", self.bucket.name(), failure.trim_end())));
            }
            tokio::time::sleep(RETRY_PAUSE * attempt).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_read_as_people_save_them() {
        for text in [
            "AWS_ACCESS_KEY_ID=a=b",
            "\u{feff}AWS_ACCESS_KEY_ID=a=b\r\nAWS_REGION=x\r\n",
            "# AWS_ACCESS_KEY_ID=old\nexport AWS_ACCESS_KEY_ID=\"a=b\"  \n",
            "[default]\naws_access_key_id = a=b\n",
        ] {
            assert_eq!(setting(text, "AWS_ACCESS_KEY_ID"), Some("a=b"), "{text:?}");
        }
    }
}
