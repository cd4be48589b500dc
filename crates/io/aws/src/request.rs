//! A request to AWS and its Signature Version 4. All hashing is aws-lc's, so a FIPS build signs
//! inside its module.

use crate::Credentials;
use aws_lc_rs::{digest, hmac};
use bytes::Bytes;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use reqwest::{Method, Url};
use std::{collections::BTreeMap, time::SystemTime};
use time::OffsetDateTime;

const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~');

/// It has no `Debug`, since a signed request is a credential.
#[derive(Clone)]
pub struct Request {
    pub method: Method,
    pub url: Url,
    /// The names are in lower case. `host` follows from the URL.
    pub headers: BTreeMap<String, String>,
    pub body: Bytes,
}

impl Request {
    pub fn new(method: Method, url: Url, body: impl Into<Bytes>) -> Self {
        Self {
            method,
            url,
            headers: BTreeMap::new(),
            body: body.into(),
        }
    }

    /// A call in the query protocol of STS and IAM.
    pub fn form(url: Url, fields: &[(&str, &str)]) -> Self {
        let body: Vec<_> = fields
            .iter()
            .map(|(name, value)| format!("{}={}", encode(name), encode(value)))
            .collect();
        Self::new(Method::POST, url, body.join("&")).header(
            "content-type",
            "application/x-www-form-urlencoded; charset=utf-8",
        )
    }

    /// A call in the JSON 1.1 protocol. `target` is `Service.Action`.
    pub fn json(url: Url, target: &str, body: &serde_json::Value) -> Self {
        Self::new(Method::POST, url, body.to_string())
            .header("content-type", "application/x-amz-json-1.1")
            .header("x-amz-target", target)
    }

    #[must_use]
    pub fn header(mut self, name: &str, value: &str) -> Self {
        self.headers
            .insert(name.to_ascii_lowercase(), value.to_owned());
        self
    }

    /// Adds `x-amz-date`, `x-amz-security-token` and `authorization`. The signature covers the host
    /// and every header.
    #[must_use]
    pub fn sign(
        mut self,
        credentials: &Credentials,
        region: &str,
        service: &str,
        now: SystemTime,
    ) -> Self {
        let now = OffsetDateTime::from(now);
        let day = format!(
            "{:04}{:02}{:02}",
            now.year(),
            u8::from(now.month()),
            now.day()
        );
        let date = format!(
            "{day}T{:02}{:02}{:02}Z",
            now.hour(),
            now.minute(),
            now.second()
        );
        self.headers
            .retain(|name, _| name != "authorization" && name != "x-amz-security-token");
        self.headers.insert("x-amz-date".to_owned(), date.clone());
        self.headers.extend(
            credentials
                .session_token
                .clone()
                .map(|token| ("x-amz-security-token".to_owned(), token)),
        );

        let (names, canonical) = self.canonical();
        let scope = format!("{day}/{region}/{service}/aws4_request");
        let text = format!(
            "AWS4-HMAC-SHA256\n{date}\n{scope}\n{}",
            sha256(canonical.as_bytes())
        );
        let secret = format!("AWS4{}", credentials.secret_access_key).into_bytes();
        let mac = |key: Vec<u8>, part: &str| {
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), part.as_bytes())
                .as_ref()
                .to_vec()
        };
        let signature = hex::encode(
            [day.as_str(), region, service, "aws4_request", text.as_str()]
                .into_iter()
                .fold(secret, mac),
        );
        let id = &credentials.access_key_id;
        self.header(
            "authorization",
            &format!(
                "AWS4-HMAC-SHA256 Credential={id}/{scope}, SignedHeaders={names}, \
                 Signature={signature}"
            ),
        )
    }

    /// The names of the signed headers, and the canonical request.
    fn canonical(&self) -> (String, String) {
        let mut headers = self.headers.clone();
        let port = self
            .url
            .port()
            .map(|port| format!(":{port}"))
            .unwrap_or_default();
        headers.insert(
            "host".to_owned(),
            format!("{}{port}", self.url.host_str().unwrap_or_default()),
        );
        let names = headers
            .keys()
            .map(String::as_str)
            .collect::<Vec<_>>()
            .join(";");
        let lines: String = headers
            .iter()
            .map(|(name, value)| {
                format!(
                    "{name}:{}\n",
                    value.split_whitespace().collect::<Vec<_>>().join(" ")
                )
            })
            .collect();

        // Every service but S3 encodes the path a second time.
        let path = self
            .url
            .path()
            .split('/')
            .map(encode)
            .collect::<Vec<_>>()
            .join("/");
        let recode = |text| encode(&percent_decode_str(text).decode_utf8_lossy());
        let pairs = self
            .url
            .query()
            .unwrap_or_default()
            .split('&')
            .filter(|pair| !pair.is_empty());
        let mut query: Vec<_> = pairs
            .map(|pair| pair.split_once('=').unwrap_or((pair, "")))
            .map(|(name, value)| (recode(name), recode(value)))
            .collect();
        query.sort();
        let query = query
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect::<Vec<_>>()
            .join("&");
        let canonical = format!(
            "{}\n{path}\n{query}\n{lines}\n{names}\n{}",
            self.method,
            sha256(&self.body)
        );
        (names, canonical)
    }
}

fn encode(text: &str) -> String {
    utf8_percent_encode(text, RESERVED).to_string()
}

fn sha256(bytes: &[u8]) -> String {
    hex::encode(digest::digest(&digest::SHA256, bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signatures_equal_the_examples_that_aws_publishes() {
        let credentials =
            Credentials::new("AKIDEXAMPLE", "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY");
        let now = time::macros::datetime!(2015-08-30 12:36:00 UTC).into();
        let get = |url: &str| Request::new(Method::GET, url.parse().unwrap(), "");
        let list_users = get("https://iam.amazonaws.com/?Version=2010-05-08&Action=ListUsers")
            .header(
                "Content-Type",
                "application/x-www-form-urlencoded;  charset=utf-8",
            );
        assert_eq!(
            list_users
                .sign(&credentials, "us-east-1", "iam", now)
                .headers["authorization"],
            "AWS4-HMAC-SHA256 Credential=AKIDEXAMPLE/20150830/us-east-1/iam/aws4_request, \
             SignedHeaders=content-type;host;x-amz-date, \
             Signature=5d672d79c15b13162d9279b0855cfba6789a8edb4c82c400e06b5924a6f2b5d7"
        );
        let vanilla =
            get("https://example.amazonaws.com/").sign(&credentials, "us-east-1", "service", now);
        assert!(
            vanilla.headers["authorization"]
                .ends_with("5fa00fa31553b73ebf1942676e86291e8372ff2a2260956d9b8aae1d763fbf31")
        );
    }
}
