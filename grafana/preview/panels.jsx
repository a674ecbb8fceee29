// Draws `window.dashboard` (see main.py) with Grafana's published components. The panel plugins are
// not published, so this file stands in for the stat and time series plugins.

import * as data from '@grafana/data';
import { BigValue, GlobalStyles, PanelChrome, TimeSeries } from '@grafana/ui';
import React from 'react';
import { createRoot } from 'react-dom/client';

const { panels, from, to } = window.dashboard;
const theme = data.createTheme();
const [COLUMN, ROW, GAP] = [window.innerWidth / 24, 38, 8];

/** Returns a data frame for one series, with the panel's defaults and overrides applied. */
function toFrame({ defaults, overrides }, { name, times, values }, seriesIndex) {
  const config = { ...structuredClone(defaults), displayName: name };
  config.thresholds.steps[0].value = -Infinity;
  for (const { matcher, properties } of overrides) {
    if (data.stringToJsRegex(matcher.options).test(name)) {
      properties.forEach(({ id, value }) => (config[id] = value));
    }
  }

  const fields = [
    { name: 'Time', type: 'time', values: times, config: {} },
    { name: 'Value', type: 'number', values, config, state: { seriesIndex } },
  ];
  fields.forEach((field) => (field.display = data.getDisplayProcessor({ field, theme })));
  return { fields, length: times.length };
}

function Stat({ panel: { fieldConfig, options, series }, width, height }) {
  const tiles = series.length ? series : [{ name: '', times: [to], values: [null] }];
  return tiles.map((tile) => (
    <BigValue
      {...options}
      key={tile.name}
      disableWideLayout={!options.wideLayout}
      textMode={series.length ? options.textMode : 'value'}
      value={{ ...toFrame(fieldConfig, tile).fields[1].display(tile.values[0]), title: tile.name }}
      {...{ theme, height, width: width / tiles.length - 2 }}
    />
  ));
}

function Chart({ panel: { fieldConfig, options, series }, width, height }) {
  if (!series.length) {
    return <p style={{ margin: 'auto', opacity: 0.6 }}>{fieldConfig.defaults.noValue}</p>;
  }
  return (
    <TimeSeries
      frames={series.map((one, index) => toFrame(fieldConfig, one, index))}
      timeRange={{ from: data.dateTime(from), to: data.dateTime(to), raw: {} }}
      timeZone="utc"
      legend={options.legend}
      {...{ options, width, height }}
    />
  );
}

function Panel({ panel }) {
  const { x, y, w, h } = panel.gridPos;
  const [Content, padding] = panel.type === 'stat' ? [Stat, 'none'] : [Chart, 'md'];
  return (
    <div style={{ position: 'absolute', left: x * COLUMN + GAP / 2, top: y * ROW + GAP / 2 }}>
      {panel.type === 'row' ? (
        <h5>{panel.title}</h5>
      ) : (
        <PanelChrome
          title={panel.title}
          padding={padding}
          width={w * COLUMN - GAP}
          height={h * ROW - GAP}
        >
          {(width, height) => (
            <div style={{ display: 'flex', gap: 2, height }}>
              <Content {...{ panel, width, height }} />
            </div>
          )}
        </PanelChrome>
      )}
    </div>
  );
}

createRoot(document.querySelector('main')).render(
  <data.ThemeContext.Provider value={theme}>
    <GlobalStyles />
    {panels.map((panel) => (
      <Panel key={panel.id} panel={panel} />
    ))}
  </data.ThemeContext.Provider>,
);
