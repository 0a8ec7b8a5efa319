//! Removes expired backups, their object versions and unfinished uploads from a bucket.

use super::S3Bucket;
use super::transport::S3Error;
use crate::VolumeBackupSeries;
use http::{Method, StatusCode};
use object_store::ObjectStoreExt;
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Path;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use skep_model::{Result, Timestamp};
use std::collections::BTreeSet;

/// Maximum number of pages to read for one listing. A page has about 1000 keys.
const PAGES_MAX: usize = 1000;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ObjectVersionsPage {
    version: Vec<ObjectVersion>,
    delete_marker: Vec<ObjectVersion>,
    is_truncated: bool,
    next_key_marker: String,
    next_version_id_marker: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ObjectVersion {
    key: String,
    version_id: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct MultipartUploadsPage {
    upload: Vec<UnfinishedUpload>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct UnfinishedUpload {
    key: String,
    upload_id: String,
}

fn object_key_to_file_name(key: &str) -> &str {
    key.rsplit('/').next().unwrap_or(key)
}

impl S3Bucket {
    /// Whether the bucket is known to have no backup of `series`. Keys that may only write cannot tell.
    pub(crate) async fn lacks_backups(&self, series: &VolumeBackupSeries) -> Result<bool> {
        match self.list_backups(series).await {
            Ok(found) => Ok(found.is_empty()),
            Err(failure) if failure.is_access_denied() => Ok(false),
            Err(failure) => Err(self.convert_s3_error(&failure)),
        }
    }

    /// Lists the names of the backups of `all` these series.
    pub(crate) async fn list_file_names(&self, all: &[VolumeBackupSeries]) -> Result<Vec<String>> {
        let mut names = Vec::new();
        for series in all {
            let objects = self.list_backups(series).await.map_err(|failure| self.convert_s3_error(&failure))?;
            names.extend(objects.iter().map(|path| object_key_to_file_name(path.as_ref()).to_owned()));
        }
        Ok(names)
    }

    /// Removes all but the newest `keep` backups of one volume. `at` is the time of the backup that was just written.
    pub(crate) async fn remove_old_backups(
        &self,
        series: &VolumeBackupSeries,
        at: Timestamp,
        keep: usize,
    ) -> Result<()> {
        let objects = self.list_backups(series).await.map_err(|failure| self.convert_s3_error(&failure))?;
        let names: BTreeSet<&str> = objects.iter().map(|path| object_key_to_file_name(path.as_ref())).collect();
        let expired = series.expired_files(names.iter().copied(), at, keep);
        for path in objects.iter().filter(|path| expired.contains(object_key_to_file_name(path.as_ref()))) {
            tracing::info!(key = path.as_ref(), "removing a backup from its bucket: its series has enough newer ones");
            match self.store.delete(path).await.map_err(|error| S3Error::from_object_store_error(&error)) {
                Err(failure) if failure.code != "NoSuchKey" => return Err(self.convert_s3_error(&failure)),
                _ => {}
            }
        }
        let kept = &names - &expired;
        self.remove_expired_versions(series, at, keep, &kept).await.map_err(|failure| {
            self.convert_s3_error(&failure).context(match failure.is_access_denied() {
                true => "removing old versions needs s3:ListBucketVersions and s3:DeleteObjectVersion",
                false => "old versions",
            })
        })
    }

    /// Returns whether the object `key` is one of the volume backups in `series`, rather than a file in a directory
    /// with a similar name.
    fn is_backup_in_series(&self, key: &str, series: &VolumeBackupSeries) -> bool {
        self.location
            .backup_directories()
            .filter_map(|directory| key.strip_prefix(directory))
            .any(|name| series.includes_file(name))
    }

    fn backup_key_prefixes(&self, series: &VolumeBackupSeries) -> Vec<String> {
        self.location
            .backup_directories()
            .map(|directory| format!("{directory}{}", series.file_name_prefix()))
            .collect()
    }

    async fn list_backups(&self, series: &VolumeBackupSeries) -> Result<Vec<Path>, S3Error> {
        let mut paths = Vec::new();
        // `object_store` cannot handle keys with an empty segment. Those are removed along with the versions.
        for prefix in self.backup_key_prefixes(series).iter().filter(|prefix| !prefix.contains("//")) {
            let mut page_token = None;
            for _ in 0..PAGES_MAX {
                let options = PaginatedListOptions { page_token, ..PaginatedListOptions::default() };
                let page = self
                    .store
                    .list_paginated(Some(prefix), options)
                    .await
                    .map_err(|error| S3Error::from_object_store_error(&error))?;
                paths.extend(page.result.objects.into_iter().map(|object| object.location));
                page_token = page.page_token.filter(|token| !token.is_empty());
                if page_token.is_none() {
                    break;
                }
            }
        }
        paths.retain(|path| self.is_backup_in_series(path.as_ref(), series));
        Ok(paths)
    }

    /// Permanently deletes the S3 object versions of expired backups, because in a versioned bucket an ordinary delete
    /// only adds a delete marker. The versions of a backup that has not expired are kept, even if another client has
    /// deleted that backup.
    async fn remove_expired_versions(
        &self,
        series: &VolumeBackupSeries,
        at: Timestamp,
        keep: usize,
        kept: &BTreeSet<&str>,
    ) -> Result<(), S3Error> {
        let versions = match self.list_object_versions(series).await {
            Err(failure) if failure.status == Some(StatusCode::NOT_IMPLEMENTED) => return Ok(()),
            Err(_) if !self.plain.transport.is_bucket_known_versioned() => return Ok(()),
            other => other?,
        };
        let expired =
            &series.expired_files(versions.iter().map(|version| object_key_to_file_name(&version.key)), at, keep)
                - kept;
        for version in versions.iter().filter(|version| expired.contains(object_key_to_file_name(&version.key))) {
            tracing::info!(version.key, version.version_id, "removing a version of a backup that has expired");
            let query = [("versionId", version.version_id.as_str())];
            self.plain.request(Method::DELETE, &self.location, &version.key, &query).await?;
        }
        Ok(())
    }

    /// Lists the S3 object versions of one volume's backups. Delete markers come last, because removing a marker first
    /// would restore its object.
    async fn list_object_versions(&self, series: &VolumeBackupSeries) -> Result<Vec<ObjectVersion>, S3Error> {
        let mut versions = Vec::new();
        let mut markers = Vec::new();
        for prefix in self.backup_key_prefixes(series) {
            let mut page = ObjectVersionsPage::default();
            for _ in 0..PAGES_MAX {
                let mut query = vec![("versions", ""), ("prefix", prefix.as_str())];
                let position =
                    [("key-marker", &*page.next_key_marker), ("version-id-marker", &*page.next_version_id_marker)];
                query.extend(position.into_iter().filter(|(_, marker)| !marker.is_empty()));
                page = self.fetch_listing_page(&query).await?;
                versions.append(&mut page.version);
                markers.append(&mut page.delete_marker);
                if !page.is_truncated {
                    break;
                }
            }
        }
        Ok(versions
            .into_iter()
            .chain(markers)
            .filter(|version| self.is_backup_in_series(&version.key, series))
            .collect())
    }

    /// Aborts uploads that previous leaders left unfinished. Failures are only logged, because a backup does not depend
    /// on this.
    pub(crate) async fn abort_unfinished_uploads(&self, series: &VolumeBackupSeries) {
        if let Err(failure) = self.try_abort_unfinished_uploads(series).await {
            tracing::debug!(series = series.name, %failure, "cannot abort unfinished uploads");
        }
    }

    /// Aborts the unfinished multipart uploads of one volume's backups. Only the first page of the S3 listing is
    /// handled; any further uploads are left for the next backup.
    async fn try_abort_unfinished_uploads(&self, series: &VolumeBackupSeries) -> Result<(), S3Error> {
        for prefix in self.backup_key_prefixes(series) {
            let page: MultipartUploadsPage = self.fetch_listing_page(&[("uploads", ""), ("prefix", &prefix)]).await?;
            for upload in page.upload.iter().filter(|upload| self.is_backup_in_series(&upload.key, series)) {
                tracing::info!(upload.key, "aborting the upload of a backup that was interrupted");
                let query = [("uploadId", upload.upload_id.as_str())];
                self.plain.request(Method::DELETE, &self.location, &upload.key, &query).await?;
            }
        }
        Ok(())
    }

    async fn fetch_listing_page<T: DeserializeOwned>(&self, query: &[(&str, &str)]) -> Result<T, S3Error> {
        let text = self.plain.request(Method::GET, &self.location, "", query).await?;
        quick_xml::de::from_str(&text).map_err(|error| S3Error::from_message(format!("cannot read a listing: {error}")))
    }
}
