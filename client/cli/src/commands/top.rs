//! `cairn top`: shows the I/O load of the busiest volumes and devices, as a live terminal display or a single printout.

use std::io::{self, IsTerminal as _};
use std::time::Instant;

use cairn_api::admin::{self, IoLoad, LoadOrder};
use cairn_api::load::latency_text;
use cairn_api::{ClientError, Code, FreeText, Json, MetaClient};
use cairn_ops::Failure;
use cairn_proto::units::ByteSize;
use clap::{Args, ValueEnum};
use ratatui::crossterm::event::{self, Event, KeyCode, KeyModifiers};
use ratatui::layout::{Constraint, Layout};
use ratatui::style::Stylize as _;
use ratatui::text::{Line, Text};
use ratatui::widgets::{Block, Borders, Paragraph};
use ratatui::{DefaultTerminal, Frame};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use super::{ago, block_on, explain};
use crate::args::Global;
use crate::context::meta_client;
use crate::limits::{TOP_INTERVAL, TOP_KEY_INTERVAL};
use crate::output::{self, Table, count};

/// Show a live view of the busiest volumes and devices.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn top\n  cairn top --once --sort latency")]
pub(crate) struct Top {
    /// Sort order. While running, press i, b or l to change it, and q to quit
    #[arg(long, value_enum, default_value = "iops")]
    sort: Sort,
    /// Print once and exit; implied by --json, or when not run from a terminal
    #[arg(long)]
    once: bool,
    /// Maximum number of volumes, and of devices, to show
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=1000))]
    limit: u32,
}

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
enum Sort {
    Iops,
    Bandwidth,
    Latency,
}

/// One sample of the volume and device load, fetched from the metadata servers.
struct LoadSample {
    volumes: admin::ListVolumeLoadsResponse,
    /// Load per device, or `None` if the credential is not allowed to list devices.
    devices: Option<admin::ListDeviceLoadsResponse>,
    at: Instant,
}

pub(crate) fn run(global: &Global, top: &Top) -> Result<(), Failure> {
    let meta = meta_client(global)?;
    block_on(async {
        let view = fetch(&meta, top.sort, top.limit).await;
        let view = view.map_err(|error| Failure::of_meta("get the I/O statistics", &meta.endpoints(), &error))?;
        if top.once || global.json || !io::stdout().is_terminal() {
            return print(global, &view);
        }
        let ended = async { live(&mut ratatui::try_init()?, &meta, top, view).await }.await;
        ended.and(ratatui::try_restore()).map_err(|error| {
            Failure::failed(format!("can't use the terminal: {error}"))
                .hint("Use --once to print the statistics once, as plain text.")
        })
    })
}

async fn fetch(meta: &MetaClient, sort: Sort, limit: u32) -> Result<LoadSample, ClientError> {
    let order = i32::from(match sort {
        Sort::Iops => LoadOrder::Iops,
        Sort::Bandwidth => LoadOrder::Bandwidth,
        Sort::Latency => LoadOrder::Latency,
    });
    let volumes = meta
        .list_volume_loads(admin::ListVolumeLoadsRequest {
            order,
            limit,
            ..Default::default()
        })
        .await?;
    let devices = match meta
        .list_device_loads(admin::ListDeviceLoadsRequest {
            order,
            limit,
            offset: 0,
        })
        .await
    {
        Err(error) if error.code == Code::Denied => None,
        response => Some(response?),
    };
    Ok(LoadSample {
        volumes,
        devices,
        at: Instant::now(),
    })
}

fn print(global: &Global, view: &LoadSample) -> Result<(), Failure> {
    let devices = view
        .devices
        .as_ref()
        .map(|it| Vec::from_iter(it.devices.iter().map(Json)));
    let both = output::MergedJson {
        message: Json(&view.volumes),
        more: serde_json::json!({ "devices": devices }),
    };
    output::show(global.json, &both, || {
        let tables = view
            .tables()
            .into_iter()
            .map(|(title, table)| format!("\n{title}:\n{table}"));
        format!("{}\n{}", view.headline(), String::from_iter(tables))
    })
}

/// Runs the interactive display until the user quits. Key presses are handled even while a request to the metadata
/// servers is in flight.
async fn live(terminal: &mut DefaultTerminal, meta: &MetaClient, top: &Top, mut view: LoadSample) -> io::Result<()> {
    let mut terminated = signal(SignalKind::terminate())?;
    let mut sort = top.sort;
    let mut error = None;
    let request = |sort, pause| {
        Box::pin(async move {
            sleep(pause).await;
            fetch(meta, sort, top.limit).await
        })
    };
    let mut pending = request(sort, TOP_INTERVAL);
    loop {
        terminal.draw(|frame| draw(frame, &view, sort, error.as_ref()))?;
        tokio::select! {
            response = &mut pending => {
                error = response.map(|new| view = new).err();
                pending = request(sort, TOP_INTERVAL);
            }
            event = next_event() => if let Event::Key(key) = event? {
                sort = match key.code {
                    KeyCode::Char('q') | KeyCode::Esc => return Ok(()),
                    KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => return Ok(()),
                    KeyCode::Char('i') => Sort::Iops,
                    KeyCode::Char('b') => Sort::Bandwidth,
                    KeyCode::Char('l') => Sort::Latency,
                    _ => continue,
                };
                pending = request(sort, Default::default());
            },
            _ = terminated.recv() => return Ok(()),
        }
    }
}

async fn next_event() -> io::Result<Event> {
    while !event::poll(Default::default())? {
        sleep(TOP_KEY_INTERVAL).await;
    }
    event::read()
}

fn draw(frame: &mut Frame<'_>, view: &LoadSample, sort: Sort, error: Option<&ClientError>) {
    let [head, body, foot] =
        Layout::vertical([Constraint::Length(2), Constraint::Fill(1), Constraint::Length(1)]).areas(frame.area());
    let stale = error.map(|error| {
        format!(
            "statistics are {} old, refresh failed: {error}",
            ago(view.at.elapsed().as_millis() as u64)
        )
    });
    let stale = FreeText(&stale.unwrap_or_default()).escaped();
    frame.render_widget(Text::from_iter([view.headline().bold(), stale.red()]), head);
    let tables = view.tables();
    let areas = Layout::vertical(tables.iter().map(|_| Constraint::Fill(1))).split(body);
    for ((title, table), area) in tables.iter().zip(areas.iter()) {
        let lines = table
            .lines()
            .enumerate()
            .map(|(at, line)| if at == 0 { line.bold() } else { line.into() });
        let block = Block::new().borders(Borders::TOP).title(format!("{title} ").cyan());
        frame.render_widget(Paragraph::new(Text::from_iter(lines)).block(block), *area);
    }
    let keys = [
        (" i IOPS ", Some(Sort::Iops)),
        (" b bandwidth ", Some(Sort::Bandwidth)),
        (" l latency ", Some(Sort::Latency)),
        (" q quit ", None),
    ];
    let keys = keys.map(|(text, it)| if it == Some(sort) { text.reversed() } else { text.dim() });
    frame.render_widget(Line::from_iter(keys), foot);
}

impl LoadSample {
    fn headline(&self) -> String {
        let [read, write] = [self.volumes.read, self.volumes.write].map(|io| {
            let io = io.unwrap_or_default();
            format!(
                "{} IOPS, {}/s, {}",
                io.iops,
                ByteSize(io.bytes_per_second),
                latency_text(io.mean_us)
            )
        });
        format!("reads: {read}   writes: {write}")
    }

    /// Renders the tables of stalled volumes, busy volumes and devices, as `(title, table)` pairs.
    fn tables(&self) -> Vec<(String, String)> {
        let title = |total: u32, one| format!("{} with I/O", count(total.into(), one));
        let volumes = (
            title(self.volumes.total, "volume"),
            volumes_table(&self.volumes.volumes),
        );
        let devices = self
            .devices
            .iter()
            .map(|it| (title(it.total, "device"), devices_table(&it.devices)));
        let stalled = &self.volumes.stalled;
        let stalled = (!stalled.is_empty()).then(|| {
            let title = format!("{} stalled or not reporting", count(stalled.len() as u64, "volume"));
            (title, stalled_table(stalled))
        });
        stalled.into_iter().chain([volumes]).chain(devices).collect()
    }
}

const IO_HEADINGS: [&str; 6] = ["READS/S", "WRITES/S", "BYTES/S", "READ LAT", "WRITE LAT", "P99 LAT"];

fn io_cells(read: Option<IoLoad>, write: Option<IoLoad>) -> [String; 6] {
    let read = read.unwrap_or_default();
    let write = write.unwrap_or_default();
    let mean = |io: IoLoad| {
        if io.iops == 0 {
            "-".to_string()
        } else {
            latency_text(io.mean_us)
        }
    };
    [
        read.iops.to_string(),
        write.iops.to_string(),
        ByteSize(read.bytes_per_second.saturating_add(write.bytes_per_second)).to_string(),
        mean(read),
        mean(write),
        latency_text(read.p99_us.max(write.p99_us)),
    ]
}

fn volumes_table(volumes: &[admin::VolumeLoad]) -> String {
    let mut table = Table::new(&[&["VOLUME"][..], &IO_HEADINGS, &["BOTTLENECK"]].concat()).right(&[1, 2, 3, 4, 5, 6]);
    for it in volumes {
        let kinds = [(it.read, it.read_stages), (it.write, it.write_stages)];
        let [read, write] = kinds
            .map(|(io, stages)| explain::stages_us(stages).map(|us| us.saturating_mul(io.unwrap_or_default().iops)));
        let longest = (0..explain::STAGES.len()).max_by_key(|at| read[*at].saturating_add(write[*at]));
        let stage = explain::STAGES[longest.unwrap_or(0)].to_lowercase();
        table.row(
            [it.volume.clone()]
                .into_iter()
                .chain(io_cells(it.read, it.write))
                .chain([stage]),
        );
    }
    table.render()
}

fn stalled_table(volumes: &[admin::StalledVolume]) -> String {
    let mut table = Table::new(&["VOLUME", "CAUSE"]);
    for it in volumes {
        table.row([&it.volume, &it.message]);
    }
    table.render()
}

fn devices_table(devices: &[admin::DeviceLoad]) -> String {
    let mut table = Table::new(&[&["NODE", "DEVICE"][..], &IO_HEADINGS, &["QUEUE", "TOP LOAD"]].concat())
        .right(&[2, 3, 4, 5, 6, 7, 8]);
    for it in devices {
        let guests = it.volumes.iter().map(|share| (share.percent, share.volume.as_str()));
        let most = guests
            .chain([(it.repair_percent, "(repairs)"), (it.scrub_percent, "(scrub)")])
            .max();
        let most = most
            .filter(|(percent, _)| *percent > 0)
            .map_or("-".to_string(), |(percent, name)| format!("{name} {percent} %"));
        let names = [
            it.node.clone(),
            format!("{:.8}{}", it.device, if it.slow { " SLOW" } else { "" }),
        ];
        table.row(
            names
                .into_iter()
                .chain(io_cells(it.read, it.write))
                .chain([latency_text(it.queue_us), most]),
        );
    }
    table.render()
}

#[cfg(test)]
mod tests {
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;

    use super::*;

    #[test]
    fn top_renders_volume_and_device_tables_and_survives_tiny_terminals() {
        let write = Some(IoLoad {
            iops: 47,
            mean_us: 41_000,
            ..Default::default()
        });
        let write_stages = Some(admin::Stages {
            queue_us: 33_000,
            ..Default::default()
        });
        let volumes = vec![admin::VolumeLoad {
            volume: "vm1".into(),
            write,
            write_stages,
            ..Default::default()
        }];
        let devices = vec![admin::DeviceLoad {
            slow: true,
            repair_percent: 88,
            ..Default::default()
        }];
        let view = LoadSample {
            volumes: admin::ListVolumeLoadsResponse {
                volumes,
                total: 1,
                write,
                ..Default::default()
            },
            devices: Some(admin::ListDeviceLoadsResponse { devices, total: 1 }),
            at: Instant::now(),
        };
        let [.., screen] = [(0, 0), (10, 3), (100, 12)].map(|(width, height)| {
            let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
            let frame = terminal.draw(|frame| draw(frame, &view, Sort::Iops, None)).unwrap();
            String::from_iter(frame.buffer.content.iter().map(|cell| cell.symbol()))
        });
        for text in [
            "writes: 47 IOPS",
            "vm1",
            "41 ms",
            "queue",
            "SLOW",
            "(repairs) 88 %",
            "q quit",
        ] {
            assert!(screen.contains(text), "{text}: {screen}");
        }
    }
}
