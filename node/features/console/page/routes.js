// The pages of the console, by the first segment of their URL.

import { link } from './url.js';
import { backups, ingress } from './views/applications.js';
import { capacity } from './views/capacity.js';
import { cluster } from './views/cluster.js';
import { hours } from './views/hours.js';
import { images } from './views/images.js';
import { job } from './views/job.js';
import { node } from './views/node.js';
import { operations, projects } from './views/operations.js';
import { queue } from './views/queue.js';
import { schedules } from './views/schedules.js';
import { service } from './views/service.js';
import { containers, services } from './views/services.js';
import { sites } from './views/sites.js';
import { submit } from './views/submit.js';
import { timeline } from './views/timeline.js';
import { usage } from './views/usage.js';
import { volumes } from './views/volumes.js';
import { workflow, workflows } from './views/workflows.js';

/** Show a service. If the URL has a name but no owner, list the services that match the name. */
function serviceOrSearch(context, owner, name) {
  if (name) return service(context, owner, name);
  history.replaceState(null, '', link('services', { filter: owner }));
  return services(context);
}

/** Each page has a `list` view, an `item` view for URLs with more segments, and a navigation `label` or a `parent`. */
export const PAGES = {
  cluster: { label: 'Overview', list: cluster, item: node },
  capacity: { label: 'Capacity', list: capacity },
  queue: { label: 'Jobs', list: queue, item: queue },
  jobs: { parent: 'queue', list: (context) => queue(context, 'all'), item: job },
  submit: { parent: 'queue', list: submit },
  timeline: { label: 'Timeline', list: timeline },
  scheduler: { parent: 'timeline', list: timeline },
  workflows: { label: 'Workflows', list: workflows, item: workflow },
  services: { label: 'Services', list: services, item: serviceOrSearch },
  containers: { label: 'Containers', list: containers },
  projects: { label: 'Projects', list: projects },
  operations: { label: 'Operations', list: operations },
  ingress: { label: 'Ingress', list: ingress },
  sites: { label: 'Sites', list: sites },
  schedules: { label: 'Schedules', list: schedules },
  volumes: { label: 'Volumes', list: volumes },
  backups: { label: 'Backups', list: backups },
  images: { label: 'Images', list: images },
  usage: { label: 'Usage', list: usage },
  hours: { parent: 'usage', list: hours },
};

/** The tabs of the header, each with its pages. A tab opens its first page. */
export const SECTIONS = {
  Cluster: ['cluster', 'capacity', 'usage', 'operations'],
  Jobs: ['queue', 'workflows', 'schedules'],
  Timeline: ['timeline'],
  Applications: ['services', 'containers', 'projects', 'sites', 'ingress'],
  Storage: ['volumes', 'backups', 'images'],
};
