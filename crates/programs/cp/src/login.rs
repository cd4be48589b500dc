//! The path of the data plane server at which a proxy exchanges an IAM role or a JWT for a token.
//! Streams then never wait for a cloud.

use crate::{
    cluster::Agreement,
    listen::{Peer, Reply, reply, text_reply},
    tls::Identity,
};
use http::{Method, Request, StatusCode};
use hyper::body::Incoming;
use ikada_cloud::{Failure, Failures, Verifier};
use ikada_enroll::login::{Proof, Response, audience};
use ikada_proxies::{EnrollmentError, Proxies};
use ikada_request_budget::read_body;
use serde_json::{Value, json};
use std::{net::SocketAddr, sync::Arc, time::Duration};

const MAX_BODY: usize = 32 << 10;
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

pub struct Logins {
    proxies: Arc<Proxies>,
    agreement: Arc<Agreement>,
    identity: Identity,
    verifier: Verifier,
}

impl Logins {
    pub fn new(
        proxies: Arc<Proxies>,
        agreement: Arc<Agreement>,
        identity: Identity,
        failures: Arc<Failures>,
    ) -> Logins {
        Logins {
            proxies,
            agreement,
            identity,
            verifier: Verifier::new(failures),
        }
    }

    pub async fn answer(&self, request: Request<Incoming>) -> Reply {
        let (parts, body) = request.into_parts();
        let peer = parts.extensions.get::<Peer>().map(|peer| peer.address);
        let outcome = match parts.method {
            // It has no proof, so its failure is not worth a record.
            Method::GET => match self
                .verifier
                .challenge(&self.agreement.current().cloud, self.agreement.cluster_id())
            {
                Ok(challenge) => Ok(json!(challenge)),
                Err(e) => return text_reply(StatusCode::FORBIDDEN, format!("{e}\n")),
            },
            Method::POST => {
                let proof = match read_body(
                    &self.proxies.load(),
                    &parts.headers,
                    body,
                    MAX_BODY,
                    BODY_TIMEOUT,
                )
                .await
                {
                    Ok(received) => serde_json::from_slice(&received.bytes),
                    Err(e) => return text_reply(e.status(), format!("{e}\n")),
                };
                // The parser's message could quote the credential.
                let Ok(proof) = proof else {
                    return text_reply(
                        StatusCode::BAD_REQUEST,
                        "the body is not a proof that this version knows\n",
                    );
                };
                self.log_in(proof, peer).await
            }
            _ => return text_reply(StatusCode::METHOD_NOT_ALLOWED, "use GET or POST\n"),
        };
        let from = peer.map(|peer| peer.ip().to_canonical().to_string());
        match outcome {
            Ok(body) => reply(StatusCode::OK, "application/json", body.to_string()),
            Err(Failure::Refused(reason)) => {
                tracing::info!(from, reason, "refused the login of a proxy");
                self.proxies.report_refusal(
                    None,
                    None,
                    peer,
                    &tonic::Status::unauthenticated(&reason),
                );
                text_reply(StatusCode::FORBIDDEN, format!("{reason}\n"))
            }
            Err(Failure::Unavailable(reason)) => {
                tracing::warn!(from, reason, "cannot decide on the login of a proxy");
                text_reply(StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n"))
            }
            Err(busy @ Failure::Busy) => {
                text_reply(StatusCode::TOO_MANY_REQUESTS, format!("{busy}\n"))
            }
        }
    }

    async fn log_in(&self, proof: Proof, peer: Option<SocketAddr>) -> Result<Value, Failure> {
        let config = self.agreement.current();
        let certificate = self.identity.current().ok_or(Failure::Busy)?;
        let audience = audience(self.agreement.cluster_id(), certificate.leaf());
        let (principal, claims) = self
            .verifier
            .verify(&config, &proof, &audience, peer.map(|peer| peer.ip()))
            .await?;
        let valid_for = config
            .access_control
            .token_lifetimes
            .valid_for
            .shorten(config.cloud.token_lifetime);
        match self
            .proxies
            .log_in(&principal, claims, valid_for, peer)
            .await
        {
            Ok(token) => Ok(json!(Response { token })),
            Err(e @ EnrollmentError::Rejected(_)) => {
                Err(Failure::Refused(format!("{principal} may not join: {e}")))
            }
            Err(e) => Err(Failure::Unavailable(format!(
                "{principal} cannot get a token: {e}"
            ))),
        }
    }
}
