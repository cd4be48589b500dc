//! The zone's end of the admin streams. Whatever happens to them does not disturb the sync.

use super::{
    error::AdminError,
    local::LocalEnvoys,
    wire::{AdminRequest, AdminResponse},
};
use ikada_api::{EnvoyPage, Envoys};
use ikada_kds::Pipe;
use ikada_model::{Kind, labels::ORIGIN};
use prost::Message;
use std::sync::Arc;
use tokio::{sync::Semaphore, task::JoinSet};

/// Requests of one stream that are in work or wait to be sent.
const OPEN_REQUESTS: usize = 32;
/// A whole page can be large, so it counts as this many.
const WEIGHT_OF_PAGE: u32 = 4;

impl LocalEnvoys {
    /// Answers the global until the stream ends.
    pub(super) async fn answer_global(
        self: &Arc<Self>,
        page: EnvoyPage,
        mut pipe: Pipe,
        max_message: usize,
    ) {
        let mut open = JoinSet::new();
        let room = Arc::new(Semaphore::new(OPEN_REQUESTS));
        while let Ok(Some(message)) = pipe.rx.message().await {
            let Ok(request) = AdminRequest::decode(message) else {
                return;
            };
            let weight = if request.traffic_only {
                1
            } else {
                WEIGHT_OF_PAGE
            };
            let place = room.clone().acquire_many_owned(weight).await;
            while open.try_join_next().is_some() {}
            let envoys = self.clone();
            let responses = pipe.tx.clone();
            open.spawn(async move {
                let result = envoys.asked(page, &request).await;
                responses
                    .send(
                        fitting(AdminResponse::of(request.id, result), max_message)
                            .encode_to_vec()
                            .into(),
                    )
                    .await
                    .ok();
                drop(place);
            });
        }
    }

    async fn asked(&self, page: EnvoyPage, request: &AdminRequest) -> Result<Vec<u8>, AdminError> {
        let kind = Kind::by_name(&request.kind)
            .filter(|kind| matches!(kind, Kind::Dataplane | Kind::ZoneIngress | Kind::ZoneEgress));
        let proxy = kind.and_then(|kind| {
            self.store
                .world()
                .find(kind, &request.mesh, &request.name)
                .cloned()
        });
        let own = proxy.filter(|proxy| proxy.label(ORIGIN) != Some("global"));
        let own = own.ok_or_else(|| AdminError::NoProxy {
            kind: request.kind.clone(),
            name: request.name.clone(),
            mesh: request.mesh.clone(),
        })?;
        if !request.order.is_empty() {
            let order =
                serde_json::from_slice(&request.order).map_err(AdminError::UnreadableQuestion)?;
            let seen = self.send_for_global(&own, order).await;
            let seen = seen.map_err(|error| AdminError::Remote(format!("{error:#}")))?;
            return Ok(serde_json::to_vec(&seen).unwrap_or_default());
        }
        let page =
            match serde_json::from_slice::<ikada_traffic::report::ReportRequest>(&request.report) {
                Ok(report) if request.traffic_only => {
                    self.read_traffic(&own, &report.ingresses).await
                }
                _ => self.ask(&own, request.question(page)).await,
            };
        page.map_err(|error| AdminError::Remote(error.to_string()))
    }
}

/// A message that is too large would end the stream without a word of why.
fn fitting(response: AdminResponse, max_message: usize) -> AdminResponse {
    let size = response.encoded_len();
    if size <= max_message {
        return response;
    }
    AdminResponse::of(
        response.id,
        Err(AdminError::TooLarge {
            size,
            limit: max_message,
        }),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_that_is_too_large_says_so() {
        let sent = |bytes| fitting(AdminResponse::of("7".to_owned(), Ok(vec![0; bytes])), 1000);
        assert_eq!(sent(900).result().unwrap().len(), 900);
        assert_eq!(sent(1000).id, "7");
        assert!(
            sent(1000)
                .result()
                .unwrap_err()
                .to_string()
                .contains("maxMsgSize")
        );
    }
}
