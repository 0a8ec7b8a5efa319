//! The files of a restic repository in a bucket's directory.

use super::S3Bucket;
use super::transport::{RESPONSE_BYTES_MAX, S3Error};
use crate::repository::BucketFiles;
use async_trait::async_trait;
use bytes::Bytes;
use http::StatusCode;
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Path;
use object_store::{GetOptions, ObjectStore, ObjectStoreExt};
use skep_restic::StoredFile;
use std::io;
use std::ops::Range;

/// A page has about 1000 keys, so this is enough for 15 TB in packs.
const PAGES_MAX: usize = 1000;

#[async_trait]
impl BucketFiles for S3Bucket {
    async fn list(&self, directory: &str) -> io::Result<Vec<StoredFile>> {
        let prefix = format!("{}{directory}/", self.location.directory);
        let mut files = Vec::<StoredFile>::new();
        let mut page_token = None;
        for _ in 0..PAGES_MAX {
            let options = PaginatedListOptions { page_token, ..PaginatedListOptions::default() };
            let page = self.store.list_paginated(Some(&prefix), options).await;
            let page = page.map_err(|error| io::Error::other(self.convert_object_store_error(&error).message))?;
            files.extend(page.result.objects.iter().filter_map(|object| {
                Some(StoredFile { name: object.location.filename()?.to_owned(), size_bytes: object.size })
            }));
            page_token = page.page_token.filter(|token| !token.is_empty());
            if page_token.is_none() {
                // Pages may overlap, and a backup that is listed twice would push out another.
                files.sort_by(|one, other| one.name.cmp(&other.name));
                files.dedup_by(|one, other| one.name == other.name);
                return Ok(files);
            }
        }
        // A prune that relied on a partial listing would remove data that is needed.
        Err(io::Error::other(format!("the listing of {prefix} has more than {PAGES_MAX} pages")))
    }

    async fn read(&self, path: &str, mut range: Range<u64>) -> io::Result<Bytes> {
        let key = self.file_key(path)?;
        let mut parts = Vec::new();
        while !range.is_empty() {
            let part = range.start..range.end.min(range.start.saturating_add(RESPONSE_BYTES_MAX as u64));
            let options = GetOptions { range: Some(part.clone().into()), ..GetOptions::default() };
            let response = match self.store.get_opts(&key, options).await {
                Err(error) if is_past_the_end(&error) => break,
                other => other.map_err(|error| self.file_error(path, &error))?,
            };
            range = part.end..range.end.min(response.meta.size);
            parts.push(response.bytes().await.map_err(|error| self.file_error(path, &error))?);
        }
        Ok(if let [only] = &parts[..] { only.clone() } else { parts.concat().into() })
    }

    async fn write(&self, path: &str, content: Bytes) -> io::Result<()> {
        let written = self.store.put(&self.file_key(path)?, content.into()).await;
        written.map(drop).map_err(|error| self.file_error(path, &error))
    }

    async fn remove(&self, path: &str) -> io::Result<()> {
        match self.store.delete(&self.file_key(path)?).await.map_err(|error| self.file_error(path, &error)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other,
        }
    }
}

impl S3Bucket {
    fn file_key(&self, path: &str) -> io::Result<Path> {
        self.object_path(path).map_err(|error| io::Error::other(error.message))
    }

    fn file_error(&self, path: &str, error: &object_store::Error) -> io::Error {
        let failure = S3Error::from_object_store_error(error);
        let kind = if failure.code == "NoSuchKey" { io::ErrorKind::NotFound } else { io::ErrorKind::Other };
        io::Error::new(kind, format!("{path}: {}", self.convert_s3_error(&failure).message))
    }
}

fn is_past_the_end(error: &object_store::Error) -> bool {
    S3Error::from_object_store_error(error).status == Some(StatusCode::RANGE_NOT_SATISFIABLE)
}
