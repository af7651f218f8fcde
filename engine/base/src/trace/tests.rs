//! Spans end once, in the trace of their caller, and never more of them than there is room for.

use crate::{clock::Clock, trace::*};
use futures_lite::future::{block_on, yield_now};

fn drain_records(tracer: &Tracer) -> Vec<SpanRecord> {
    let mut records = Vec::new();
    tracer.drain(usize::MAX, &mut records);
    records
}

#[test]
fn only_a_valid_traceparent_is_parsed() {
    let text = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let parent = TraceParent::parse(text).unwrap();
    assert_eq!(parent.to_string(), text);
    assert!(parent.sampled);
    let later = "cc-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00-more";
    assert!(!TraceParent::parse(later).unwrap().sampled);
    for bad in [
        "",
        "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331",
        "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01-more",
        "ff-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
        "cc-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01more",
        "00-0AF7651916CD43DD8448EB211C80319C-b7ad6b7169203331-01",
        "00-00000000000000000000000000000000-b7ad6b7169203331-01",
        "00-0af7651916cd43dd8448eb211c80319c-0000000000000000-01",
        "00-0af7651916cd43dd8448eb211c80319-cb7ad6b7169203331-01",
        "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-0é",
        "00-+af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
    ] {
        assert_eq!(TraceParent::parse(bad), None, "{bad}");
    }
}

#[test]
fn child_spans_belong_to_the_task_that_is_polled() {
    let tracer = Tracer::new(1.0, Clock::start(), [7]);
    let call = tracer.for_core(0).start_server_span("call", None, None);
    let scope = call.context().clone();
    let one = in_context(Some(scope.clone()), async {
        set_instance("main");
        let outer = start_span_with_bytes("outer", 3);
        yield_now().await;
        let inside = outer.as_ref().map(|span| span.context().clone());
        in_context(inside, async { drop(start_span("inner")) }).await;
        drop(outer);
    });
    let other = async {
        for _ in 0..3 {
            assert!(current_context().is_none() && start_span("nobody's").is_none());
            yield_now().await;
        }
    };
    block_on(futures_lite::future::zip(one, other));
    drop(call);
    let records = drain_records(&tracer);
    let names: Vec<&str> = records.iter().map(|record| &*record.name).collect();
    assert_eq!(names, ["inner", "outer", "call"]);
    let [inner, outer, call] = &records[..] else { panic!("three") };
    assert_eq!(
        (inner.parent_id, outer.parent_id, call.parent_id),
        (outer.span_id, call.span_id, 0)
    );
    assert!(records.iter().all(|record| record.trace_id == call.trace_id));
    assert_eq!(outer.attributes, [("ringforge.bytes", AttributeValue::Number(3))]);
    assert_eq!(call.attributes, [("ringforge.instance", AttributeValue::from("main"))]);
    assert_eq!(tracer.counts(), TraceCounts { recorded: 3, dropped: 0 });
}

#[test]
fn the_caller_or_else_the_ratio_decides_whether_a_trace_is_recorded() {
    let parent = |sampled| Some(TraceParent { trace_id: 5, span_id: 6, sampled });
    for (ratio, parent, recorded) in [
        (0.0, None, false),
        (1.0, None, true),
        (0.0, parent(true), true),
        (1.0, parent(false), false),
    ] {
        let tracer = Tracer::new(ratio, Clock::start(), [1]);
        let span = tracer.for_core(0).start_server_span("call", parent, Some("a=b"));
        let said = span.context().traceparent();
        assert_eq!(said.sampled, recorded, "what is called in turn is told the same");
        assert_eq!(span.context().tracestate().is_some(), parent.is_some());
        assert_eq!(span.context().start_child("part", SpanKind::Internal).is_some(), recorded);
        drop(span);
        let records = drain_records(&tracer);
        assert_eq!(records.iter().any(|record| record.name == "call"), recorded);
        if let Some(parent) = parent {
            assert_eq!(said.trace_id, parent.trace_id);
            assert!(
                records.iter().all(|one| one.name != "call" || one.parent_id == parent.span_id)
            );
        }
    }
    let tracer = Tracer::new(0.25, Clock::start(), [99]);
    let core = tracer.for_core(0);
    let recorded =
        (0..10_000).filter(|_| core.start_server_span("x", None, None).context().is_sampled());
    assert!((2_200..2_800).contains(&recorded.count()));
}

#[test]
fn spans_beyond_the_buffer_are_dropped_and_counted() {
    let tracer = Tracer::new(1.0, Clock::start(), [1]);
    let core = tracer.for_core(0);
    for _ in 0..10_000 {
        drop(core.start_server_span("call", None, None));
    }
    let TraceCounts { recorded, dropped } = tracer.counts();
    assert_eq!((recorded + dropped, drain_records(&tracer).len() as u64), (10_000, recorded));
    assert!(dropped > 0);
    drop(core.start_server_span("call", None, None));
    assert_eq!(tracer.counts().dropped, dropped);
}

#[test]
fn a_remote_span_can_have_children_before_it_is_recorded() {
    let tracer = Tracer::new(1.0, Clock::start(), [1]);
    let call = tracer.for_core(0).start_server_span("call", None, None);
    let plan = call.context().start_remote_child();
    let (began, ended) = (std::time::UNIX_EPOCH, Clock::start().wall_time());
    let entered = enter_context(Some(plan.numbered_child(1).context().clone()));
    drop(start_span("within"));
    drop(entered);
    plan.numbered_child(1).record("part", (began, ended), Vec::new(), None);
    plan.record("whole", (ended, began), Vec::new(), Some("why".to_owned()));
    let records = drain_records(&tracer);
    let [within, part, whole] = &records[..] else { panic!("three") };
    assert_eq!((within.parent_id, part.parent_id), (part.span_id, whole.span_id));
    assert_eq!(whole.parent_id, call.context().traceparent().span_id);
    assert!(whole.end_time >= whole.start_time, "a clock that was set back makes no negative time");
    assert_eq!(whole.failure.as_deref(), Some("why"));
}
