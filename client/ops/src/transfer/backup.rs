//! Implements `cairn backup export`, which writes a backup from its backup store to an image file, without a cluster.

use bytes::Bytes;
use cairn_backup::{Ranges, Reader};
use tokio::runtime::Handle;

use super::export::{DiskSource, Export, ExportResult, format_of, unwritable, write_qcow2, write_sparse, write_stream};
use super::in_thread;
use super::journal::{Journal, add_resume_hint};
use super::target::Target;
use crate::image::{self, Content, Format, Layout};
use crate::limits::BACKUP_WINDOW_BYTES;
use crate::{Failure, Meter, Observer};

/// Writes a backup as a raw or qcow2 image. Also returns the ranges in which damaged data was replaced by zeroes.
///
/// # Errors
/// The backup can't be read, or the file exists or can't be written. In that case no file has changed, but a block
/// device may be partly overwritten.
pub async fn export(reader: Reader, args: &Export, observer: &dyn Observer) -> Result<(ExportResult, Ranges), Failure> {
    let written = write_image(reader, args, observer).await;
    written.map_err(|failure| add_resume_hint(failure, &args.output))
}

async fn write_image(
    mut reader: Reader,
    args: &Export,
    observer: &dyn Observer,
) -> Result<(ExportResult, Ranges), Failure> {
    let format = format_of(args)?;
    if ![Format::Raw, Format::Qcow2].contains(&format) {
        return Err(Failure::usage("a backup can only be exported as qcow2 or raw")
            .hint("Use `qemu-img convert` to convert the result to other formats."));
    }
    let path = args.output.clone();
    let force = args.force;
    let mut target = in_thread(move || Target::open(path, force)).await?;
    let layout = layout_of(&mut reader).await?;
    let is_raw = format == Format::Raw;
    target.check_room(if is_raw {
        layout.size_bytes
    } else {
        image::qcow2_bytes(&layout)
    })?;
    let done = ExportResult {
        file: args.output.display().to_string(),
        format: format.name(),
        size_bytes: layout.size_bytes,
        data_bytes: layout.data_bytes(),
        snapshot_id: None,
        since_id: None,
    };
    let journal = Journal::open(&mut target, reader.content_id(), format, &layout, observer)?;
    let file = target.file.try_clone().map_err(unwritable)?;
    let is_file = target.is_file();
    let meter = observer.progress(&args.source, Some(done.data_bytes));
    let mut data = BackupSource {
        reader,
        meter,
        runtime: Handle::current(),
    };
    let written = in_thread(move || {
        match (is_raw, is_file) {
            (false, _) => write_qcow2(&mut data, &layout, None, None, None, &file, journal),
            (true, true) => write_sparse(&mut data, &layout, &file, journal),
            (true, false) => write_stream(&mut data, &layout, file),
        }?;
        Ok(data.reader.zeroed().clone())
    });
    let cancellation = observer.cancellation()?;
    let zeroed = tokio::select! {
        zeroed = written => zeroed?,
        signal = cancellation => return Err(Failure::failed(format!("the export was interrupted by {signal}"))),
    };
    in_thread(move || target.finish().map_err(unwritable)).await?;
    Ok((done, zeroed))
}

async fn layout_of(reader: &mut Reader) -> Result<Layout, Failure> {
    let mut layout = Layout::full(reader.volume().size_bytes);
    let mut offset = 0;
    while offset < layout.size_bytes {
        let extents = reader.extents(offset).await?;
        for range in extents.ranges {
            layout.add(range, Content::Data)?;
        }
        offset = extents.end;
    }
    Ok(layout)
}

struct BackupSource {
    reader: Reader,
    meter: Meter,
    runtime: Handle,
}

impl DiskSource for &mut BackupSource {
    /// Reads the backup one `BACKUP_WINDOW_BYTES` window at a time, holes included, because each read costs requests to
    /// the backup store.
    fn read_data(
        self,
        layout: &Layout,
        from: u64,
        mut take: impl FnMut(u64, Bytes) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let window = |offset| offset / BACKUP_WINDOW_BYTES;
        let pieces = layout.data_from(from).flat_map(|run| {
            let starts = (window(run.start)..=window(run.end - 1)).map(|index| index * BACKUP_WINDOW_BYTES);
            starts.map(move |start| run.start.max(start)..run.end.min(start + BACKUP_WINDOW_BYTES))
        });
        let mut pieces = pieces.peekable();
        let mut done = layout.data_bytes_below(from);
        while let Some(start) = pieces.peek().map(|piece| piece.start) {
            let near = Vec::from_iter(std::iter::from_fn(|| {
                pieces.next_if(|it| window(it.start) == window(start))
            }));
            let data = self
                .runtime
                .block_on(self.reader.read(start..near[near.len() - 1].end))?;
            for piece in near {
                take(
                    piece.start,
                    data.slice((piece.start - start) as usize..(piece.end - start) as usize),
                )?;
                done += piece.end - piece.start;
            }
            self.meter.set_position(done);
        }
        Ok(())
    }
}
