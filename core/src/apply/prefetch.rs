//! Records what nodes fetch ahead, and which data they have. [`crate::prefetch`] and [`crate::project`] describe the
//! method.

use super::Applier;
use crate::{
    Digest, JobId, NodeId, Refusal,
    prefetch::{FetchNeed, ImageFetch},
};

impl Applier<'_> {
    /// Orders a node to fetch the image and the data of a waiting job. Returns 0 if that is no longer needed.
    pub(super) fn order_fetch(&mut self, id: JobId, node: NodeId) -> Result<u32, Refusal> {
        let job = self.state.job(id).ok_or(Refusal::UnknownJob)?;
        let need = self.state.node(node).ok_or(Refusal::UnknownNode)?.fetch_need(job, self.now);
        let Some(image) = job.image_to_fetch_ahead() else { return Ok(0) };
        if need != FetchNeed::Order || !job.is_ready() {
            return Ok(0);
        }
        let fetch = ImageFetch {
            job: id,
            uid: job.owner.uid,
            digest: image.digest,
            is_sent: image.is_sent,
            ordered: self.now,
            is_over: false,
            lists: job.spec.distinct_data_folders().map(|folder| folder.list).collect(),
        };
        self.change_node(node, |node| node.add_fetch(fetch));
        Ok(1)
    }

    /// Returns whether a node has been ordered to fetch a job's image, and has not reported the end of that.
    pub(super) fn is_fetching(&self, id: JobId, node: NodeId) -> bool {
        self.state.node(node).is_some_and(|node| node.fetches.iter().any(|fetch| fetch.job == id && !fetch.is_over))
    }

    /// Records that a node has the data folders of a job that has started there.
    pub(super) fn note_data_on_node(&mut self, id: JobId, node: NodeId) {
        let now = self.now;
        let Some(job) = self.state.job(id) else { return };
        let uid = job.owner.uid;
        let lists: Vec<Digest> = job.spec.distinct_data_folders().map(|folder| folder.list).collect();
        if lists.iter().all(|list| self.state.node(node).is_none_or(|node| node.has_just_used(uid, *list, now))) {
            return;
        }
        self.change_node(node, |node| {
            for list in lists {
                node.note_cached(uid, list, now);
            }
        });
    }

    pub(super) fn end_fetch(&mut self, id: JobId, node: NodeId) {
        self.change_node(node, |node| {
            for fetch in node.fetches.iter_mut().filter(|fetch| fetch.job == id) {
                fetch.is_over = true;
            }
        });
    }
}
