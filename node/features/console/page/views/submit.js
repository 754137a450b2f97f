// The form that submits a batch job or an array.

import { link } from '../url.js';
import { h } from '../dom.js';
import { withWarnings } from '../format.js';
import { backToJobs } from '../filters.js';
import { hasGpus } from '../gpus.js';

const MIB = 1 << 20;

const field = (label, name, attributes, hint) => h('label', { 'data-key': name }, label, h('input', { name, autocomplete: 'off', ...attributes }), hint && h('small', { class: 'note' }, hint));

function jobBody({ name, image, command, cpu, memory, minutes, array, gpus, gpuMemory, partition, account }) {
  const queueing = { ...(partition.trim() && { partition: partition.trim() }), ...(account.trim() && { account: account.trim() }) };
  return {
    name: name.trim(), cpu_milli: Math.round(cpu * 1000), memory_bytes: memory * MIB,
    ...(command.trim() && { argv: ['sh', '-c', command] }), ...(image.trim() && { image: image.trim() }),
    ...(minutes && { time_limit_s: minutes * 60 }), ...(array.trim() && { array: array.trim() }),
    ...(gpus > 0 && { extra: { gpu: Number(gpus) } }), ...(gpuMemory && { gpu: { memory_bytes: gpuMemory * MIB } }),
    ...(Object.keys(queueing).length > 0 && { queueing }),
  };
}

export function submit(context) {
  let images = [];
  let partitions = [];
  let offersGpus = false;
  let error = '';
  let sending = false;
  return {
    title: 'Submit a job',
    everyMs: 60_000,
    async load(signal) {
      images = (await context.api.list('/v1/images', { signal })).data.filter((each) => each.name).map((each) => `${each.name}:${each.tag}`);
      const nodes = await context.nodes(signal);
      offersGpus = nodes.some(hasGpus);
      partitions = [...new Set(nodes.flatMap((node) => node.partitions ?? []))].sort();
    },
    draw: () => [
      backToJobs(context),
      h('h1', {}, 'Submit a job'),
      h('p', { class: 'note' }, 'For uploads, volumes and other options, use ', h('code', {}, 'fofoca submit'), '.'),
      h('form', { class: 'form', 'data-act': 'submit', 'data-on': 'submit' },
        field('Name', 'name', { value: 'job', required: true }, 'Up to 63 letters, digits, dots, underscores or hyphens, starting with a letter or digit'),
        field('Image', 'image', { list: 'images' }, 'Required if the nodes run containers'),
        h('datalist', { id: 'images' }, images.map((value) => h('option', { value }))),
        h('label', {}, 'Command', h('textarea', { name: 'command', rows: 4, spellcheck: 'false' }),
          h('small', { class: 'note' }, "The command runs in sh. Leave it empty to run the image's default command.")),
        h('div', { class: 'pair' },
          field('CPU cores per task', 'cpu', { type: 'number', min: 0.001, step: 0.001, value: 1, required: true }),
          field('Memory per task (MiB)', 'memory', { type: 'number', min: 1, value: 256, required: true }),
          field('Time limit (minutes)', 'minutes', { type: 'number', min: 1 }, 'Optional'),
          field('Partition', 'partition', { list: 'partitions' }, 'Optional'),
          field('Account', 'account', {}, 'Optional'),
          field('Array indices', 'array', {}, 'Optional, such as 0-99. Each task has its index in $FOFOCA_TASK_INDEX.'),
          offersGpus && [
            field('GPUs per task', 'gpus', { type: 'number', min: 0 }, 'Optional'),
            field('GPU memory (MiB)', 'gpuMemory', { type: 'number', min: 1 }, 'Optional. A part of one GPU, or the least size of each whole GPU.'),
          ]),
        h('datalist', { id: 'partitions' }, partitions.map((value) => h('option', { value }))),
        h('p', { class: 'bad', role: 'alert' }, error),
        h('p', {}, h('button', { class: 'primary', disabled: sending }, 'Submit'))),
    ],
    acts: {
      async submit(form) {
        [sending, error] = [true, ''];
        context.redraw();
        try {
          const accepted = await context.api.send('POST', '/v1/jobs', jobBody(Object.fromEntries(new FormData(form))));
          context.go(link(`jobs/${accepted.id}`), withWarnings(`Submitted as job ${accepted.id}`, accepted));
        } catch (problem) {
          [sending, error] = [false, problem.status ? problem.message : `${problem.message}. Check the job list before you submit again.`];
          context.redraw();
        }
      },
    },
  };
}
