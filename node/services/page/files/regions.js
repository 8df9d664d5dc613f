// Says which regions cannot be reached, and what becomes of their tasks.

import { h } from './dom.js';
import { duration, state } from './show.js';

/** List the regions that are down or cut off. */
export const listUnreachableRegions = (mesh) => mesh.regions.filter((region) => region.state === 'unreachable');

/** Return the state to show for a node. In an unreachable region, even a dead node may well be running. */
export const chooseNodeState = (node, mesh) => {
  const isRegionUnreachable = listUnreachableRegions(mesh).some(({ name }) => name === node.region);
  return isRegionUnreachable && node.state !== 'left' ? 'unreachable' : node.state;
};

/** Whether a concern says that a region cannot be reached. */
export const isAboutRegion = ({ id }) => id.startsWith('region ');

const describeTakeover = ({ takeover_in_s: seconds, since }) => {
  if (seconds === null) return 'its tasks do not start on this side, which reaches too few regions';
  const when = since ? 'in' : 'once no other region has reached it for';
  const takeover = seconds > 0
    ? `its tasks start on this side ${when} ${duration(Math.ceil(seconds))}`
    : 'this side has taken over its tasks';
  return `${takeover}, except those that can only run there`;
};

/** Return the concern about an unreachable region. A tenant is not told the mesh's concerns, so it gets a short one. */
export const findRegionConcern = (region, mesh) => {
  const id = `region ${region.name}`;
  const what = `region ${region.name} cannot be reached: it is down or cut off`;
  const told = mesh.health.concerns.find((concern) => concern.id === id);
  return told ?? { id, what, since: region.since, effect: describeTakeover(region) };
};

/** Show the state of a region, and how far its changes lag behind on the answering node. */
export const renderRegionState = (region, isOwn) => {
  const lag = region.lag_s === null ? 'lag unknown' : `lag ${duration(region.lag_s)}`;
  const title = 'Changes that this region has made in this time may still be missing here';
  return [isOwn && h('span.quiet', null, 'you are here ·'), h('span.quiet', { title }, lag), state(region.state)];
};
