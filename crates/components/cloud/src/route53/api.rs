//! The three calls to Route 53.

use super::plan::{Change, Record};
use crate::aws::{Aws, Global};
use anyhow::{Result, bail};
use ikada_aws::{Method, Request, Response};
use serde::Deserialize;
use std::time::{Duration, SystemTime};

/// AWS allows five requests a second for the whole account.
const PAUSE: Duration = Duration::from_millis(300);
/// The most pages of 300 records that are read.
const MAX_PAGES: usize = 1000;

pub struct HostedZone<'a> {
    pub aws: &'a Aws,
    pub id: &'a str,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Page {
    resource_record_sets: Sets,
    next_record_name: Option<String>,
    next_record_type: Option<String>,
    next_record_identifier: Option<String>,
    is_truncated: bool,
}

#[derive(Deserialize)]
struct Sets {
    #[serde(rename = "ResourceRecordSet", default)]
    all: Vec<Set>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Set {
    name: String,
    r#type: String,
    #[serde(rename = "TTL", default)]
    ttl: u32,
    set_identifier: Option<String>,
    #[serde(default)]
    resource_records: Values,
}

#[derive(Default, Deserialize)]
struct Values {
    #[serde(rename = "ResourceRecord", default)]
    all: Vec<Value>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Value {
    value: String,
}

fn plain(name: &str) -> String {
    name.trim_end_matches('.').to_ascii_lowercase()
}

impl From<Set> for Record {
    fn from(set: Set) -> Record {
        let only = <[Value; 1]>::try_from(set.resource_records.all)
            .ok()
            .filter(|_| set.set_identifier.is_none());
        Record {
            name: plain(&set.name),
            kind: set.r#type,
            ttl: set.ttl,
            value: only.map(|[only]| only.value).unwrap_or_default(),
        }
    }
}

fn xml(
    (
        action,
        Record {
            name,
            kind,
            ttl,
            value,
        },
    ): &Change,
) -> String {
    let [name, value] = [name, value].map(|text| text.replace('&', "&amp;").replace('<', "&lt;"));
    format!(
        "<Change><Action>{action}</Action><ResourceRecordSet><Name>{name}.</Name><Type>{kind}</\
         Type><TTL>{ttl}</TTL><ResourceRecords><ResourceRecord><Value>{value}</Value></\
         ResourceRecord></ResourceRecords></ResourceRecordSet></Change>"
    )
}

impl HostedZone<'_> {
    async fn call(
        &self,
        method: Method,
        path: &str,
        query: &[(&str, String)],
        body: String,
    ) -> Result<Response> {
        tokio::time::sleep(PAUSE).await;
        let (mut url, region) = self.aws.global(Global::Route53)?;
        url.set_path(&format!("/2013-04-01/hostedzone/{}{path}", self.id));
        if !query.is_empty() {
            url.query_pairs_mut().extend_pairs(query);
            // A signature encodes a space as %20.
            let encoded = url.query().map(|query| query.replace('+', "%20"));
            url.set_query(encoded.as_deref());
        }
        let request = Request::new(method, url, body).header("content-type", "application/xml");
        self.aws
            .client
            .send(&request.sign(
                &self.aws.own.credentials().await?,
                region,
                "route53",
                SystemTime::now(),
            ))
            .await
    }

    /// Its domain, without the final dot.
    pub async fn domain(&self) -> Result<String> {
        #[derive(Deserialize)]
        struct Answer {
            #[serde(rename = "HostedZone")]
            zone: Named,
        }
        #[derive(Deserialize)]
        struct Named {
            #[serde(rename = "Name")]
            name: String,
        }
        Ok(plain(
            &self
                .call(Method::GET, "", &[], String::new())
                .await?
                .xml::<Answer>()?
                .zone
                .name,
        ))
    }

    pub async fn records(&self) -> Result<Vec<Record>> {
        let mut all = Vec::new();
        let mut query = Vec::new();
        for _ in 0..MAX_PAGES {
            let page: Page = self
                .call(Method::GET, "/rrset", &query, String::new())
                .await?
                .xml()?;
            all.extend(page.resource_record_sets.all.into_iter().map(Record::from));
            if !page.is_truncated {
                return Ok(all);
            }
            let next = [
                ("name", page.next_record_name),
                ("type", page.next_record_type),
                ("identifier", page.next_record_identifier),
            ];
            query = next
                .into_iter()
                .filter_map(|(field, value)| Some((field, value?)))
                .collect();
        }
        bail!("the hosted zone has more than {MAX_PAGES} pages of records")
    }

    /// Route 53 applies all of the changes or none.
    pub async fn change(&self, changes: &[Change]) -> Result<()> {
        let body = format!(
            "<ChangeResourceRecordSetsRequest xmlns=\"https://route53.amazonaws.com/doc/2013-04-01/\"><ChangeBatch><Changes>{}</Changes>\
             </ChangeBatch></ChangeResourceRecordSetsRequest>",
            changes.iter().map(xml).collect::<String>()
        );
        self.call(Method::POST, "/rrset/", &[], body)
            .await?
            .text()
            .map(drop)
    }
}
