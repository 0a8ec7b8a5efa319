//! Extracts the bucket, directory and region from an S3 URL.

use percent_encoding::percent_decode_str;
use skep_model::{Error, Result};
use url::Url;

/// Domains of S3 providers whose host names end in `REGION.DOMAIN`, so that the region can be read from the URL.
const REGIONAL_DOMAINS: [&str; 9] = [
    ".amazonaws.com",
    ".amazonaws.com.cn",
    ".backblazeb2.com",
    ".digitaloceanspaces.com",
    ".io.cloud.ovh.net",
    ".linodeobjects.com",
    ".scw.cloud",
    ".wasabisys.com",
    ".your-objectstorage.com",
];

/// A backup URL split into a bucket and a directory. The bucket may be named by the host (virtual-hosted style) or by
/// the first path segment (path style). Object URLs are the same either way, but listing requests differ.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct BucketLocation {
    /// The bucket's URL, without a trailing slash.
    pub(super) bucket_url: String,
    /// The bucket's name as shown in error messages.
    pub(super) name: String,
    /// The directory within the bucket. Empty, or ends with a slash.
    pub(super) directory: String,
    /// The directory in which skep 0.3 stored backups for the same URL, or `None` if it equals `directory`. The two can
    /// differ because 0.3 did not percent-decode the URL.
    pub(super) old_directory: Option<String>,
}

/// Returns the ways to split an S3 URL into a bucket and a directory, most likely first. Virtual-hosted style comes
/// first if `host_names_bucket` is set, and path style otherwise.
pub(super) fn possible_bucket_locations_for_url(url: &Url, host_names_bucket: bool) -> Result<Vec<BucketLocation>> {
    let origin = url.origin().ascii_serialization();
    let path = url.path().trim_matches('/');
    let in_host = BucketLocation::new(origin.clone(), url.host_str().unwrap_or_default(), path);
    let (name, directory) = path.split_once('/').unwrap_or((path, ""));
    let in_path = BucketLocation::new(format!("{origin}/{name}"), name, directory);
    match (host_names_bucket, name.is_empty()) {
        (true, true) => Ok(vec![in_host]),
        (true, false) => Ok(vec![in_host, in_path]),
        (false, false) => Ok(vec![in_path, in_host]),
        (false, true) => Err(Error::invalid("the URL names no bucket: give https://HOST/BUCKET[/DIRECTORY]")),
    }
}

impl BucketLocation {
    fn new(bucket_url: String, name: &str, encoded: &str) -> Self {
        let decoded = percent_decode_str(encoded).decode_utf8_lossy();
        let directory: String =
            decoded.split('/').filter(|part| !part.is_empty()).flat_map(|part| [part, "/"]).collect();
        let old_directory = Some(format!("{encoded}/")).filter(|old| !encoded.is_empty() && *old != directory);
        Self { bucket_url, name: name.to_owned(), directory, old_directory }
    }

    pub(super) fn backup_directories(&self) -> impl Iterator<Item = &str> {
        [self.directory.as_str()].into_iter().chain(self.old_directory.as_deref())
    }
}

/// Extracts the region from the host name of a known S3 provider.
pub(super) fn region_of_host(host: &str) -> Option<&str> {
    if host.ends_with(".r2.cloudflarestorage.com") {
        return Some("auto");
    }
    let label = REGIONAL_DOMAINS.iter().find_map(|domain| host.strip_suffix(domain))?.rsplit('.').next()?;
    Some(label.trim_start_matches("s3-")).filter(|region| !["s3", "accelerate", "external-1", "vpce"].contains(region))
}

/// Returns the AWS host that serves a bucket in `region`, if `host` belongs to a different region.
pub(super) fn aws_host_in_region(host: &str, region: &str) -> Option<String> {
    let labels: Vec<&str> = host.strip_suffix(".amazonaws.com")?.split('.').collect();
    let service = labels.iter().rposition(|label| *label == "s3" || label.starts_with("s3-"))?;
    let is_special = labels[service..].iter().any(|label| *label == "vpce" || label.contains("accelerate"));
    if is_special || region_of_host(host).unwrap_or("us-east-1") == region {
        return None;
    }
    let bucket: String = labels[..service].iter().flat_map(|label| [*label, "."]).collect();
    Some(format!("{bucket}s3.{region}.amazonaws.com"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_decoded_and_its_old_name_remembered() {
        for url in ["https://host:9000/bucket/my dir/ü/", "https://host:9000/bucket/my%20dir/%C3%BC"] {
            let [in_path, in_host] =
                possible_bucket_locations_for_url(&url.parse().unwrap(), false).unwrap().try_into().unwrap();
            assert_eq!(in_path.bucket_url, "https://host:9000/bucket");
            assert_eq!(in_path.backup_directories().collect::<Vec<_>>(), ["my dir/ü/", "my%20dir/%C3%BC/"]);
            assert_eq!((&*in_host.bucket_url, &*in_host.directory), ("https://host:9000", "bucket/my dir/ü/"));
        }
        let plain = possible_bucket_locations_for_url(&"https://b.s3.example/daily".parse().unwrap(), true).unwrap();
        assert_eq!(plain[0].backup_directories().collect::<Vec<_>>(), ["daily/"]);
    }

    #[test]
    fn the_region_is_taken_from_the_hosts_of_known_stores() {
        for (host, region) in [
            ("b.s3.eu-central-1.amazonaws.com", Some("eu-central-1")),
            ("s3-eu-west-1.amazonaws.com", Some("eu-west-1")),
            ("s3.us-west-004.backblazeb2.com", Some("us-west-004")),
            ("b.fsn1.your-objectstorage.com", Some("fsn1")),
            ("b.s3.amazonaws.com", None),
            ("s3.example.com", None),
        ] {
            assert_eq!(region_of_host(host), region, "{host}");
        }
    }

    #[test]
    fn only_aws_is_asked_at_another_host_for_another_region() {
        let moved = |host| aws_host_in_region(host, "eu-west-1");
        assert_eq!(moved("my.b.s3.amazonaws.com").unwrap(), "my.b.s3.eu-west-1.amazonaws.com");
        assert_eq!(moved("s3.us-east-2.amazonaws.com").unwrap(), "s3.eu-west-1.amazonaws.com");
        assert_eq!(moved("s3.dualstack.eu-west-1.amazonaws.com"), None);
        assert_eq!(moved("s3.example.com"), None);
    }
}
