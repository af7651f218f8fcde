//! [`Dependencies`]: the order in which the actions of a recording may run.

use std::collections::VecDeque;

use crate::replay::recording::{NodeId, Recording};

pub(super) struct Dependencies<'a> {
    recording: &'a Recording,
    /// Whether a node is the step of an action.
    is_action: Vec<bool>,
    /// Whether it is such a step, or needs one.
    is_generated: Vec<bool>,
    /// Whether a node is an input of an action.
    is_input: Vec<bool>,
    /// Sorted pairs of a generated node and a node that needs it.
    edges: Vec<(NodeId, NodeId)>,
}

/// How far one build is.
pub(super) struct Readiness {
    /// For each node, how many of its needs are not done.
    pending: Vec<u32>,
    /// The indexes of the actions that may start.
    pub(super) ready: VecDeque<usize>,
}

impl<'a> Dependencies<'a> {
    pub(super) fn of(recording: &'a Recording) -> Self {
        let count = recording.node_count();
        let mut is_action = vec![false; count as usize];
        recording.actions().iter().for_each(|action| is_action[action.step as usize] = true);
        let (mut is_generated, mut edges) = (is_action.clone(), Vec::new());
        for node in 0..count {
            let generated = recording.needs(node).iter().filter(|it| is_generated[**it as usize]);
            let before = edges.len();
            edges.extend(generated.map(|need| (*need, node)));
            is_generated[node as usize] |= edges.len() > before;
        }
        edges.sort_unstable();
        let mut is_input = vec![false; count as usize];
        recording.actions().iter().for_each(|action| is_input[action.node as usize] = true);
        for node in (0..count).rev() {
            if is_input[node as usize] {
                recording.needs(node).iter().for_each(|need| is_input[*need as usize] = true);
            }
        }
        Self { recording, is_action, is_generated, is_input, edges }
    }

    /// The blobs that a node refers to.
    pub(super) fn parts(&self, node: NodeId) -> impl Iterator<Item = NodeId> {
        self.recording.needs(node).iter().copied().filter(|need| !self.is_action[*need as usize])
    }

    pub(super) fn is_source(&self, node: NodeId) -> bool {
        !self.is_generated[node as usize]
    }

    /// Whether no action reads an output of this result, so that Bazel would download them.
    pub(super) fn is_final(&self, result: NodeId) -> bool {
        let mut outputs = self.parts(result).flat_map(|output| self.parts(output).chain([output]));
        !outputs.any(|output| self.is_input[output as usize])
    }

    pub(super) fn start(&self) -> Readiness {
        let mut pending = vec![0; self.is_action.len()];
        self.edges.iter().for_each(|(_, node)| pending[*node as usize] += 1);
        let actions = self.recording.actions();
        let ready = (0..actions.len()).filter(|at| pending[actions[*at].step as usize] == 0);
        Readiness { ready: ready.collect(), pending }
    }

    /// Notes that an action has ended.
    pub(super) fn complete(&self, readiness: &mut Readiness, action: usize) {
        let mut done = vec![self.recording.actions()[action].step];
        while let Some(node) = done.pop() {
            let first = self.edges.partition_point(|edge| edge.0 < node);
            for &(_, waiting) in self.edges[first..].iter().take_while(|edge| edge.0 == node) {
                readiness.pending[waiting as usize] -= 1;
                if readiness.pending[waiting as usize] == 0 {
                    match self.action_at(waiting) {
                        Some(action) => readiness.ready.push_back(action),
                        None => done.push(waiting),
                    }
                }
            }
        }
    }

    /// The longest chain, if each action takes these seconds.
    pub(super) fn critical_path(&self, seconds: &[f32]) -> f64 {
        let mut ends: Vec<f32> = Vec::with_capacity(self.is_action.len());
        for node in 0..self.recording.node_count() {
            let needs = self.recording.needs(node).iter().map(|need| ends[*need as usize]);
            let own = self.action_at(node).map_or(0.0, |action| seconds[action]);
            ends.push(needs.fold(0.0, f32::max) + own);
        }
        ends.into_iter().fold(0.0, f32::max).into()
    }

    fn action_at(&self, node: NodeId) -> Option<usize> {
        let find = || self.recording.actions().binary_search_by_key(&node, |it| it.step).ok();
        self.is_action[node as usize].then(find)?
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        payload::next_random,
        replay::recording::{RecordedAction, RecordingWriter},
    };
    use base::digest::DigestFunction;

    #[test]
    fn each_action_becomes_ready_once_and_only_after_those_that_make_its_inputs() {
        for mut seed in 0..50_u64 {
            let parent = tempfile::tempdir().unwrap();
            let directory = parent.path().join("recording");
            let mut writer = RecordingWriter::create(&directory, DigestFunction::Sha256).unwrap();
            let (mut outputs, mut needed, mut depths) = (Vec::new(), Vec::new(), Vec::new());
            for at in 0..30 {
                let mut random = || next_random(&mut seed) as usize;
                let earlier = Vec::from_iter((0..at).filter(|_| random() % 8 == 0));
                let inputs = Vec::from_iter(earlier.iter().map(|it| outputs[*it]));
                let mut add = |name: &str, needs: &[NodeId]| {
                    writer.add_message(format!("{name} {at}").as_bytes(), needs).unwrap()
                };
                let root = add("root", &inputs);
                let (node, step) = (add("action", &[root]), add("step", &[root]));
                outputs.push(add("output", &[step]));
                writer.add_action(RecordedAction { node, step, ..RecordedAction::default() });
                depths.push(earlier.iter().map(|it| depths[*it]).fold(0.0, f64::max) + 1.0);
                needed.push(earlier);
            }
            let recording = writer.finish().unwrap();
            let dependencies = Dependencies::of(&recording);
            let (mut readiness, mut done) = (dependencies.start(), Vec::new());
            while let Some(action) = readiness.ready.pop_back() {
                assert!(
                    !done.contains(&action) && needed[action].iter().all(|it| done.contains(it))
                );
                done.push(action);
                dependencies.complete(&mut readiness, action);
            }
            assert_eq!(done.len(), 30);
            let longest = depths.into_iter().fold(0.0, f64::max);
            assert_eq!(dependencies.critical_path(&[1.0; 30]), longest);
        }
    }
}
