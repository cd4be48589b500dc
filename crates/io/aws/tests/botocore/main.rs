//! Demands botocore's choice of credentials and addresses. `botocore_judge.py` in
//! `tests/system/cloud_identity` has recorded its answers, and checks them in a system suite.

use anyhow::Result;
use ikada_aws::{Client, Environment, Global, Method, Provider, Request, Url};
use serde::Deserialize;
use serde_json::json;
use std::{collections::BTreeMap, fs, sync::Arc, sync::Mutex};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};

const NEVER: &str = "2999-01-01T00:00:00Z";

#[derive(Deserialize)]
struct Record {
    /// The files that every case has in its home.
    files: BTreeMap<String, String>,
    cases: Vec<Case>,
}

#[derive(Deserialize, Default)]
#[serde(default, deny_unknown_fields)]
struct Case {
    name: String,
    variables: BTreeMap<String, String>,
    files: BTreeMap<String, String>,
    /// The case is about this service's address. Without it, it is about the id of the access key.
    service: Option<String>,
    answer: String,
    /// The setting that Ikada's error must name.
    unsupported: Option<String>,
}

/// Answers each request, which is given as its head and its body, with a status and a body.
async fn serve(answer: impl Fn(&str, &str) -> (u16, String) + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                head.push(stream.read_u8().await.unwrap().into());
            }
            let length = between(&head, "content-length: ", '\r').unwrap_or("0");
            let mut body = vec![0; length.parse().unwrap()];
            stream.read_exact(&mut body).await.unwrap();
            let (status, body) = answer(&head, str::from_utf8(&body).unwrap());
            let response = format!("HTTP/1.1 {status} X\r\nconnection: close\r\n\r\n{body}");
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    });
    address
}

fn between<'a>(text: &'a str, start: &str, end: char) -> Option<&'a str> {
    text.split_once(start)?.1.split(end).next()
}

/// STS and the metadata services. The id of each key says where it came from.
fn aws(head: &str, body: &str) -> String {
    if head.starts_with("PUT") {
        return "session".to_owned();
    }
    if let Some(path) = between(head, "GET ", ' ') {
        return match path.rsplit('/').next().unwrap() {
            "" => "instance".to_owned(),
            name => json!({"AccessKeyId": name, "SecretAccessKey": "s"}).to_string(),
        };
    }
    let url = Url::parse(&format!("http://form.invalid/?{body}")).unwrap();
    let form: BTreeMap<_, _> = url.query_pairs().collect();
    let field = |name| form.get(name).map(|value| &**value);
    let parts = [
        between(head, "Credential=", '/').or(field("WebIdentityToken")),
        form["RoleArn"].rsplit('/').next(),
        field("ExternalId"),
        field("DurationSeconds"),
    ];
    let id = Vec::from_iter(parts.into_iter().flatten()).join(".");
    let action = &form["Action"];
    format!(
        "<R><{action}Result><Credentials><AccessKeyId>{id}</AccessKeyId>\
         <SecretAccessKey>s</SecretAccessKey><SessionToken>t</SessionToken>\
         <Expiration>{NEVER}</Expiration></Credentials></{action}Result></R>"
    )
}

/// Returns the origin and the signing region of a service.
fn address(mut variables: BTreeMap<String, String>, service: &str) -> Result<String> {
    variables.insert("AWS_EC2_METADATA_DISABLED".into(), "true".into());
    let env = Environment::from_iter(variables);
    let region = env.region().unwrap();
    let (url, region) = match service {
        "iam" => env.global_endpoint(Global::Iam, region)?,
        "route53" => env.global_endpoint(Global::Route53, region)?,
        _ => (env.endpoint(service, region)?, region),
    };
    Ok(format!("{} {region}", url.origin().ascii_serialization()))
}

async fn answer(case: &Case, record: &Record, server: &str) -> Result<String> {
    let folder = tempfile::tempdir().unwrap();
    let home = folder.path().to_str().unwrap();
    let fill = |text: &str| text.replace("{home}", home).replace("{server}", server);
    fs::create_dir(folder.path().join(".aws")).unwrap();
    for (name, text) in record.files.iter().chain(&case.files) {
        fs::write(folder.path().join(name), fill(text)).unwrap();
    }
    let mut variables = case.variables.clone();
    for value in variables.values_mut() {
        *value = fill(value);
    }
    variables.insert("HOME".into(), home.into());
    if let Some(service) = &case.service {
        return address(variables, service);
    }
    variables.insert("AWS_EC2_METADATA_SERVICE_ENDPOINT".into(), server.into());
    variables.insert("AWS_ENDPOINT_URL".into(), server.into());
    variables.insert("AWS_DEFAULT_REGION".into(), "us-east-1".into());
    let provider = Provider::new(variables.into_iter().collect());
    Ok(provider.credentials().await?.access_key_id)
}

#[tokio::test]
async fn variables_and_profiles_choose_what_botocore_chooses() {
    let server = serve(|head, body| (200, aws(head, body))).await;
    let text = fs::read_to_string("tests/botocore/cases.json").unwrap();
    let record: Record = serde_json::from_str(&text).unwrap();
    let mut differences = Vec::new();
    for case in &record.cases {
        let ours = answer(case, &record, &server).await;
        let agrees = match (&ours, &case.unsupported) {
            (Ok(ours), _) => *ours == case.answer,
            (Err(error), Some(setting)) => error.to_string().contains(setting),
            (Err(_), None) => case.answer == "error",
        };
        if !agrees {
            let ours = ours.unwrap_or_else(|error| format!("{error:#}"));
            differences.push(format!("{}: {ours}, and not {}", case.name, case.answer));
        }
    }
    assert!(differences.is_empty(), "{differences:#?}");
}

#[test]
fn every_partition_and_variant_has_the_address_of_botocore() {
    for row in include_str!("endpoints.txt").lines() {
        let columns = Vec::from_iter(row.splitn(5, ' '));
        let [service, region, is_fips, is_dual_stack, expected] = columns[..] else {
            panic!("{row}");
        };
        let variables = [
            ("AWS_DEFAULT_REGION", region),
            ("AWS_USE_FIPS_ENDPOINT", is_fips),
            ("AWS_USE_DUALSTACK_ENDPOINT", is_dual_stack),
        ];
        let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!(address(variables.into(), service).unwrap(), expected);
    }
}

/// Botocore would call the global address.
#[test]
fn the_legacy_setting_of_sts_gets_the_regional_address() {
    let env = Environment::from_iter([("AWS_STS_REGIONAL_ENDPOINTS", "legacy")]);

    let url = env.endpoint("sts", "eu-west-1").unwrap();

    assert_eq!(url.as_str(), "https://sts.eu-west-1.amazonaws.com/");
}

#[tokio::test]
async fn a_throttled_call_is_repeated_and_a_failed_one_is_not() {
    let answers = vec![(200, ""), (500, "InternalFailure"), (400, "Throttling")];
    let left = Arc::new(Mutex::new(answers));
    let answers = left.clone();
    let server = serve(move |_, _| {
        let (status, code) = answers.lock().unwrap().pop().unwrap();
        (status, json!({"__type": code}).to_string())
    })
    .await;
    let env = Environment::from_iter([("AWS_EC2_METADATA_DISABLED", "true")]);
    let request = Request::new(Method::POST, server.parse().unwrap(), "{}");
    let response = Client::new(&env).send(&request).await.unwrap();
    assert_eq!(response.status, 500);
    assert_eq!(left.lock().unwrap().len(), 1);
}
