//! Tests S3 store behavior that MinIO does not exhibit, against a mock on loopback.

use super::*;
use crate::VolumeBackupSeries;
use crate::repository::BucketFiles;
use axum::response::{IntoResponse, Response};
use http::request::Parts;
use http::{StatusCode, header};
use skep_model::Timestamp;
use std::sync::{Arc, Mutex};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

const KEYS: &str = "AWS_ACCESS_KEY_ID=key-id\nAWS_SECRET_ACCESS_KEY=hush-key\nAWS_SESSION_TOKEN=hush-token";

/// A request that the mock received.
#[derive(Clone)]
struct RecordedRequest {
    head: Parts,
    bytes: usize,
}

impl RecordedRequest {
    fn is(&self, method: &str, part: &str) -> bool {
        self.head.method == method && self.head.uri.to_string().contains(part)
    }

    fn header(&self, name: &str) -> &str {
        self.head.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }
}

struct Mock {
    url: String,
    seen: watch::Receiver<Vec<RecordedRequest>>,
    _server: AbortOnDropHandle<()>,
}

impl Mock {
    /// Starts a mock store that accepts everything, unless `special` returns a response.
    async fn start(special: impl FnMut(&RecordedRequest) -> Option<Response> + Send + 'static) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let (log, seen) = watch::channel(Vec::new());
        let special = Arc::new(Mutex::new(special));
        let handler = move |request: axum::extract::Request| async move {
            let (head, body) = request.into_parts();
            let request = RecordedRequest { head, bytes: axum::body::to_bytes(body, usize::MAX).await.unwrap().len() };
            log.send_modify(|log| log.push(request.clone()));
            let response = special.lock().unwrap()(&request);
            response.unwrap_or_else(|| accept(&request))
        };
        let serve = async move { axum::serve(listener, axum::Router::new().fallback(handler)).await.unwrap() };
        Self { url, seen, _server: AbortOnDropHandle::new(tokio::spawn(serve)) }
    }

    async fn open(&self, path: &str) -> Result<S3Bucket> {
        let to = format!("{}/{path}", self.url);
        let labels = [("skep.backup", "@daily"), ("skep.backup-to", &to), ("skep.backup-secret", "keys")];
        let plan = skep_manager::backup_plan(&labels.map(|(key, value)| (key.into(), value.into())).into());
        let secret = SecretSpec { name: "keys".into(), data: KEYS.as_bytes().to_vec(), ..SecretSpec::default() };
        S3Bucket::open(&plan.unwrap().unwrap().to, &secret, "db.".into(), RetryBudget::Backup).await
    }

    fn requests(&self, method: &str, part: &str) -> Vec<RecordedRequest> {
        self.seen.borrow().iter().filter(|request| request.is(method, part)).cloned().collect()
    }
}

fn accept(request: &RecordedRequest) -> Response {
    let body = match request.head.method.as_str() {
        // The mock keeps no objects, as for keys that may only write.
        "HEAD" if request.head.uri.path().ends_with("/a") => return refusal(403, "AccessDenied", ""),
        "GET" => "<ListBucketResult></ListBucketResult>",
        "POST" => "<Result><UploadId>one</UploadId><ETag>tag</ETag></Result>",
        _ => "",
    };
    ([(header::ETAG, "tag")], body).into_response()
}

fn refusal(status: u16, code: &str, rest: &str) -> Response {
    (StatusCode::from_u16(status).unwrap(), format!("<Error><Code>{code}</Code>{rest}</Error>")).into_response()
}

async fn upload(bucket: &S3Bucket, name: &str, bytes: usize) -> Result<MultipartUpload> {
    let mut upload = bucket.begin_upload(name).await?;
    upload.set_expected_size(bytes as u64);
    for chunk in vec![7; bytes].chunks(3_000_001) {
        upload.write(chunk).await?;
    }
    upload.flush().await?;
    Ok(upload)
}

fn series() -> VolumeBackupSeries {
    VolumeBackupSeries { name: "db.1.data".into(), ..VolumeBackupSeries::default() }
}

#[tokio::test]
async fn parts_are_equal_carry_a_checksum_and_outlast_throttling() {
    let mut refusals = vec![(429, ""), (503, "SlowDown"), (400, "RequestTimeout"), (200, "InternalError")];
    let mock = Mock::start(move |request| {
        let (status, code) = request.is("PUT", "").then(|| refusals.pop())??;
        Some(refusal(status, code, ""))
    })
    .await;
    let bucket = mock.open("bucket/my dir").await.unwrap();
    bucket.complete_uploads(vec![upload(&bucket, "a", (16 << 20) + 1).await.unwrap()]).await.unwrap();
    let parts = mock.requests("PUT", "/bucket/my%20dir/a?");
    assert_eq!(parts[4..].iter().map(|part| part.bytes).collect::<Vec<_>>(), [8 << 20, 8 << 20, 1]);
    assert_eq!(parts[6].header("content-md5"), "iedOZAuMRiV6Kd4GFnlNXQ==");
    assert!(parts[6].header("authorization").contains("content-md5"));
    assert_eq!(parts[6].header("x-amz-security-token"), "hush-token");
}

#[test]
fn a_volume_of_any_size_fits_into_ten_thousand_parts() {
    for bytes in [0, 80 << 30, 900 << 30, 4 << 40] {
        assert!(upload::choose_part_size(bytes) as u64 * 10_000 >= (2 * bytes).max(50_000 << 20));
    }
}

#[tokio::test]
async fn the_region_and_the_style_of_the_url_are_learned_from_the_store() {
    let mock = Mock::start(|request| {
        if !request.header("authorization").contains("/eu-north-9/s3/") {
            return Some(refusal(400, "AuthorizationHeaderMalformed", "<Region>eu-north-9</Region>"));
        }
        request.is("GET", "/daily?").then(|| refusal(404, "NoSuchKey", ""))
    })
    .await;
    let bucket = mock.open("daily").await.unwrap();
    assert_eq!((&bucket.location.bucket_url, &*bucket.location.directory), (&mock.url, "daily/"));
    bucket.check_write_permission().await.unwrap();
    assert_eq!(mock.requests("DELETE", "/daily/db.check?uploadId=one").len(), 1);
}

#[tokio::test]
async fn an_error_has_the_message_of_the_store_and_no_credentials() {
    let message = "<Message>Token hush-token has expired, see http://x/?X-Amz-Signature=abc</Message>";
    let mock = Mock::start(move |_| Some(refusal(403, "ExpiredToken", message))).await;
    let error = mock.open("bucket").await.unwrap().check_write_permission().await.unwrap_err();
    assert_eq!(
        error.message,
        "bucket bucket: 403 Forbidden ExpiredToken: Token *** has expired, see *** \
         (check the keys in secret keys and their permissions)"
    );
}

#[tokio::test]
async fn keys_that_may_only_write_upload_and_cannot_rotate() {
    let mock = Mock::start(|request| request.is("GET", "").then(|| refusal(403, "AccessDenied", ""))).await;
    let bucket = mock.open("bucket").await.unwrap();
    bucket.complete_uploads(vec![upload(&bucket, "a", 1).await.unwrap()]).await.unwrap();
    assert!(
        bucket.remove_old_backups(&series(), Timestamp::NEVER, 1).await.unwrap_err().message.contains("AccessDenied")
    );
}

#[tokio::test]
async fn a_backup_that_cannot_be_completed_leaves_no_object_and_no_upload() {
    let mut mock =
        Mock::start(|request| request.is("POST", "/b?uploadId").then(|| refusal(200, "InvalidPart", ""))).await;
    let bucket = mock.open("bucket").await.unwrap();
    let uploads = vec![upload(&bucket, "a", 1).await.unwrap(), upload(&bucket, "b", 1).await.unwrap()];
    assert!(bucket.complete_uploads(uploads).await.unwrap_err().message.contains("InvalidPart"));
    assert_eq!(mock.requests("DELETE", "/bucket/a").len(), 1);
    let aborted = mock.seen.wait_for(|seen| seen.iter().any(|request| request.is("DELETE", "/b?uploadId=one")));
    assert!(tokio::time::timeout(Duration::from_secs(30), aborted).await.is_ok());
}

#[tokio::test]
async fn only_unfinished_uploads_of_the_series_are_aborted() {
    let listing = "<ListMultipartUploadsResult>
        <Upload><Key>db.1.data@20270101T030000Z.tar.zst</Key><UploadId>ours</UploadId></Upload>
        <Upload><Key>db.1.data@mine</Key><UploadId>other</UploadId></Upload></ListMultipartUploadsResult>";
    let mock = Mock::start(move |request| request.is("GET", "uploads=").then(|| listing.into_response())).await;
    mock.open("bucket").await.unwrap().abort_unfinished_uploads(&series()).await;
    assert_eq!((mock.requests("DELETE", "").len(), mock.requests("DELETE", "uploadId=ours").len()), (1, 1));
}

#[tokio::test]
async fn hidden_backups_lose_their_versions_only_when_they_expire() {
    let entry = |kind, day| {
        format!("<{kind}><Key>db.1.data@2027010{day}T030000Z.tar.zst</Key><VersionId>{kind}{day}</VersionId></{kind}>")
    };
    let entries = [("DeleteMarker", 1), ("Version", 1), ("DeleteMarker", 2), ("Version", 2), ("Version", 3)];
    let listing = format!("<ListVersionsResult>{}</ListVersionsResult>", entries.map(|(a, b)| entry(a, b)).concat());
    let mock =
        Mock::start(move |request| request.is("GET", "versions=").then(|| listing.clone().into_response())).await;
    let at = Timestamp::parse_rfc3339("2027-01-03T03:00:00Z").unwrap();
    mock.open("bucket").await.unwrap().remove_old_backups(&series(), at, 2).await.unwrap();
    let deleted = mock.requests("DELETE", "");
    let queries: Vec<_> = deleted.iter().filter_map(|request| request.head.uri.query()).collect();
    assert_eq!(queries, ["versionId=Version1", "versionId=DeleteMarker1"]);
}

#[tokio::test]
async fn a_denied_listing_does_not_end_the_search_for_the_bucket() {
    let mock = Mock::start(|request| request.is("GET", "/daily?").then(|| refusal(403, "AccessDenied", ""))).await;
    assert_eq!(mock.open("daily").await.unwrap().location.directory, "daily/");
}

#[tokio::test]
async fn missing_permissions_for_versions_are_named() {
    let denied = || ([("x-amz-version-id", "1")], refusal(403, "AccessDenied", "")).into_response();
    let mock = Mock::start(move |request| request.is("GET", "versions").then(denied)).await;
    let error = mock.open("bucket").await.unwrap().remove_old_backups(&series(), Timestamp(1), 1).await.unwrap_err();
    assert!(error.message.contains("s3:ListBucketVersions"), "{error}");
}

#[tokio::test]
async fn no_request_is_sent_before_the_end_of_a_retry_after() {
    let mut first_part = None;
    let mock = Mock::start(move |request| {
        let is_early = request.is("PUT", "/short")
            && first_part.get_or_insert_with(std::time::Instant::now).elapsed() < Duration::from_secs(2);
        let seconds = if is_early { "2" } else { request.is("PUT", "/long").then_some("3600")? };
        Some(([(header::RETRY_AFTER, seconds)], refusal(429, "TooManyRequests", "")).into_response())
    })
    .await;
    let bucket = mock.open("bucket").await.unwrap();
    upload(&bucket, "short", 1).await.unwrap();
    assert_eq!(mock.requests("PUT", "/short").len(), 2);
    let error = upload(&bucket, "long", 1).await.err().unwrap();
    assert!(error.message.contains("try again in 3600 s"), "{error}");
    assert_eq!(mock.requests("PUT", "/long").len(), 1);
}

#[tokio::test]
async fn an_upload_whose_last_response_was_lost_counts_if_its_object_is_there() {
    let mock = Mock::start(|request| {
        if request.is("HEAD", "") {
            return Some(
                ([(header::ETAG, "tag"), (header::LAST_MODIFIED, "Sat, 02 Jan 2027 03:00:00 GMT")], "abc")
                    .into_response(),
            );
        }
        request.is("POST", "?uploadId").then(|| refusal(404, "NoSuchUpload", ""))
    })
    .await;
    let bucket = mock.open("bucket").await.unwrap();
    bucket.complete_uploads(vec![upload(&bucket, "a", 3).await.unwrap()]).await.unwrap();
    bucket.complete_uploads(vec![upload(&bucket, "a", 4).await.unwrap()]).await.unwrap_err();
}

#[tokio::test]
async fn an_object_that_the_bucket_has_lost_or_cut_short_is_no_backup() {
    for status in [StatusCode::NOT_FOUND, StatusCode::OK] {
        let head = [(header::ETAG, "tag"), (header::LAST_MODIFIED, "Sat, 02 Jan 2027 03:00:00 GMT")];
        let mock =
            Mock::start(move |request| request.is("HEAD", "/a").then(|| (status, head.clone(), "abc").into_response()))
                .await;
        let bucket = mock.open("bucket").await.unwrap();
        let error = bucket.complete_uploads(vec![upload(&bucket, "a", 4).await.unwrap()]).await.unwrap_err();
        assert!(
            error.message.contains("has not kept it") && mock.requests("DELETE", "/bucket/a").len() == 1,
            "{error}"
        );
    }
}

#[tokio::test]
async fn a_range_that_breaks_off_is_continued() {
    const CONTENT: &str = "0123456789";
    let mock = Mock::start(|request| {
        let start: usize = request.header("range").strip_prefix("bytes=")?.split('-').next()?.parse().ok()?;
        let part = futures_util::stream::iter([Ok(&CONTENT[start..CONTENT.len().min(start + 4)])]);
        // The server sends what it has while the body is pending.
        let cut = futures_util::stream::once(async {
            tokio::task::yield_now().await;
            Err(std::io::Error::other("cut"))
        });
        let headers = [
            (header::ETAG, "tag".to_owned()),
            (header::CONTENT_RANGE, format!("bytes {start}-9/10")),
            (header::CONTENT_LENGTH, (CONTENT.len() - start).to_string()),
        ];
        let body = axum::body::Body::from_stream(futures_util::StreamExt::chain(part, cut));
        Some((StatusCode::PARTIAL_CONTENT, headers, body).into_response())
    })
    .await;
    let bucket = mock.open("bucket").await.unwrap();
    assert_eq!(bucket.read("pack", 0..10).await.unwrap(), CONTENT);
}

#[tokio::test]
async fn a_maintenance_page_is_no_empty_listing_and_no_removal() {
    let mut is_page = false;
    let mock = Mock::start(move |request| {
        is_page = !is_page && request.head.uri.to_string().contains("snapshots");
        is_page.then(|| "<HTML><body>maintenance</body></HTML>".into_response())
    })
    .await;
    let bucket = mock.open("bucket").await.unwrap();
    bucket.list("snapshots").await.unwrap();
    bucket.remove("snapshots/a").await.unwrap();
    assert_eq!(["GET", "DELETE"].map(|method| mock.requests(method, "snapshots").len()), [2, 2]);
}

#[tokio::test]
async fn a_file_that_is_listed_twice_counts_once() {
    let entry =
        "<Contents><Key>snapshots/a</Key><Size>1</Size><LastModified>2020-01-01T00:00:00Z</LastModified></Contents>";
    let listing = format!("<ListBucketResult>{entry}{entry}</ListBucketResult>");
    let mock =
        Mock::start(move |request| request.is("GET", "snapshots").then(|| listing.clone().into_response())).await;
    assert_eq!(mock.open("bucket").await.unwrap().list("snapshots").await.unwrap().len(), 1);
}
