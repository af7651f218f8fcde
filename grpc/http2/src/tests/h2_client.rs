//! Requests by the client of the `h2` crate, many at once.

use super::{config, serve};
use bytes::Bytes;
use h2::{client, client::SendRequest};
use http::{HeaderMap, Request, StatusCode};
use tokio::task::LocalSet;

/// A generator of test data: the same seed, the same requests.
pub(crate) struct Random(pub(crate) u64);

impl Random {
    pub(crate) fn below(&mut self, limit: usize) -> usize {
        self.0 =
            self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % limit
    }
}

struct Answer {
    status: StatusCode,
    body: Vec<u8>,
    trailers: Option<HeaderMap>,
}

async fn ask(
    client: &SendRequest<Bytes>,
    path: &str,
    (pieces, varying): (Vec<Bytes>, &str),
) -> Result<Answer, h2::Error> {
    let uri = format!("http://server{path}");
    let request = Request::post(uri).header("varying", varying).header("same", "always");
    let mut client = client.clone().ready().await?;
    let (response, mut body) = client.send_request(request.body(()).unwrap(), false)?;
    let send = async {
        for mut rest in pieces {
            while !rest.is_empty() {
                body.reserve_capacity(rest.len());
                let Some(capacity) = std::future::poll_fn(|cx| body.poll_capacity(cx)).await else {
                    return Ok(()); // answered early
                };
                body.send_data(rest.split_to(capacity?.min(rest.len())), false)?;
            }
        }
        body.send_data(Bytes::new(), true)
    };
    // Long bodies come back while they are sent.
    let receive = async {
        let (head, mut reply) = response.await?.into_parts();
        let mut answer = Answer { status: head.status, body: Vec::new(), trailers: None };
        while let Some(data) = reply.data().await {
            let data = data?;
            reply.flow_control().release_capacity(data.len())?;
            answer.body.extend_from_slice(&data);
        }
        answer.trailers = reply.trailers().await?;
        Ok::<_, h2::Error>(answer)
    };
    let (sent, answer) = tokio::join!(send, receive);
    answer.inspect(|answer| assert!(sent.is_ok() || answer.status != StatusCode::OK))
}
/// Runs `work` with a client whose windows and frames have these sizes.
async fn with_client<F: Future>(
    (window, frame): (u32, u32),
    work: impl FnOnce(SendRequest<Bytes>) -> F,
) -> F::Output {
    let tasks = LocalSet::new();
    let (near, far) = tokio::io::duplex(5_000);
    let server = tasks.spawn_local(serve(far, config()));
    let result = tasks
        .run_until(async {
            let mut builder = client::Builder::new();
            builder.initial_window_size(window).initial_connection_window_size(window.max(65_535));
            builder.max_frame_size(frame);
            let (client, connection) = builder.handshake::<_, Bytes>(near).await.unwrap();
            let connection = tokio::task::spawn_local(connection);
            let result = work(client).await;
            connection.abort();
            result
        })
        .await;
    tasks.run_until(server).await.unwrap().unwrap();
    result
}

#[tokio::test(flavor = "current_thread")]
async fn every_body_comes_back_whole() {
    for seed in 0..40 {
        let mut random = Random(seed);
        let sizes =
            ([1, 100, 65_535, 1 << 20][random.below(4)], [16 << 10, 100_000][random.below(2)]);
        with_client(sizes, async |client| {
            let requests = (0..30).map(|at| {
                let path = ["/stream", "/whole"][random.below(2)];
                let length_max =
                    if sizes.0 < 1000 { 300 } else { [300, 12_000, 400_000][random.below(3)] };
                let pieces: Vec<Bytes> = (0..random.below(5))
                    .map(|_| vec![random.below(256) as u8; random.below(length_max)].into())
                    .collect();
                let client = &client;
                async move {
                    let varying = at.to_string();
                    let answer = ask(client, path, (pieces.clone(), &varying)).await.unwrap();
                    assert_eq!(answer.status, StatusCode::OK);
                    assert!(answer.body == pieces.concat(), "seed {seed}, request {at} of {path}");
                    assert_eq!(answer.trailers.unwrap()["varying"], varying);
                }
            });
            futures_util::future::join_all(requests).await;
        })
        .await;
    }
}

#[tokio::test(flavor = "current_thread")]
async fn an_early_answer_ends_the_request() {
    with_client((65_535, 16 << 10), async |client| {
        let body = vec![Bytes::from(vec![1; 90_000]); 20];
        // The client may notice only while it sends.
        if let Ok(answer) = ask(&client, "/refuse", (body, "")).await {
            assert_eq!((answer.status, answer.body.len()), (StatusCode::FORBIDDEN, 0));
        }
        let answer = ask(&client, "/stream", (vec![Bytes::from_static(b"more")], "")).await;
        assert_eq!(answer.unwrap().body, b"more");
    })
    .await;
}

#[tokio::test(flavor = "current_thread")]
async fn a_request_that_is_never_answered_stops_no_other() {
    with_client((65_535, 16 << 10), async |client| {
        let never = ask(&client, "/never", (vec![], ""));
        let others = async {
            for _ in 0..200 {
                let answer = ask(&client, "/whole", (vec![Bytes::from(vec![5; 9_000])], "")).await;
                assert_eq!(answer.unwrap().body.len(), 9_000);
            }
        };
        tokio::select! {
            _ = never => panic!("nobody answers it"),
            () = others => {}
        }
    })
    .await;
}
