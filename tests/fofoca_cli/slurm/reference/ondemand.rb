# Open OnDemand's adapter does what the portal's pages have it do. Prints what it makes of the answers, then what it asked.
# ruby ondemand.rb SOURCES, which has checkouts of ood_core and ood_support. Packages (apt): ruby ruby-ffi.
$LOAD_PATH.unshift(*%w[ood_core ood_support].map { |name| "#{ARGV[0]}/#{name}/lib" })
require "ood_core"
require "ood_core/job/adapters/slurm"

ASKED = []
Open3.singleton_class.prepend(Module.new do
  def capture3(environment, *words, **more)
    ASKED << words.join(" ").tr("\x1E\x1F", ">|").gsub(/\b\d{4,}(_\d+)?\b/, "ID")
    super
  end
end)
ENV["USER"] = Etc.getpwuid.name
SLURM = OodCore::Job::Factory.build(adapter: "slurm", id: "fofoca")
SHOWN = %i[status job_name job_owner accounting_id procs queue_name wallclock_limit gpus total_memory]

def await = (sleep 0.3 until yield)
def show(title, value) = puts("#{title}: #{value}")
def pairs(hash) = hash.map { |name, value| "#{name}=#{value}" }.join(" ")

def card(info)
  times = { submitted: !info.submission_time.nil?, nodes: info.allocated_nodes.size }
  pairs(info.to_h.slice(*SHOWN).merge(times))
end

def submit(after = {}, **more)
  script = {
    content: "echo \"$GIVEN, $FROM_PROFILE, $SLURM_JOB_NAME\"; sleep 600", shell_path: "/bin/bash",
    job_name: "sys/dashboard/desk", workdir: Dir.pwd, output_path: "#{Dir.pwd}/output.log", wall_time: 3600,
    queue_name: "all", job_environment: { "GIVEN" => "a b" }, native: %w[--mem 100M]
  }
  SLURM.submit(OodCore::Job::Script.new(**script.merge(more)), **after)
end

job = submit(submit_as_hold: true, cores: 2)
show "held", card(SLURM.info(job))
SLURM.release(job)
await { SLURM.status(job).running? && File.size?("output.log") }
show "runs", card(SLURM.info(job))
show "output", File.read("output.log").chomp
show "details", pairs(SLURM.info(job).native.reject { |name, _| name =~ /time|_id|node_list|exec_host|priority|command/ })

dependent = submit({ afterok: [job] }, native: %w[-N 2 --mem 100M])
show "dependent", card(SLURM.info(dependent))
SLURM.hold(dependent)
show "held again", SLURM.status(dependent)

array = submit(job_array_request: "1-4%2", output_path: "/dev/null")
await { SLURM.status("#{array}_1").running? && SLURM.status("#{array}_2").running? }
show "array", "#{SLURM.info(array).status} #{SLURM.info(array).tasks.map { |task| task.status.to_s }.sort}"
own = SLURM.info_where_owner(ENV["USER"]).select { |info| info.job_name == "sys/dashboard/desk" }
show "active jobs", own.reject { |info| info.status.completed? }.map { |info| info.status.to_s }.sort

show "cluster", pairs(SLURM.cluster_info.to_h.select { |name, _| name.start_with?("total") })
SLURM.queues.each { |queue| show "queue", pairs(queue.to_h.slice(:name, :allow_accounts, :deny_accounts, :allow_qos)) }
SLURM.nodes.sort_by(&:name).each { |node| show "node", pairs(node.to_h) }
SLURM.accounts.each { |account| show "account", pairs(account.to_h) }

[dependent, array, job, "999001"].each { |each| SLURM.delete(each) }
await { [array, job].all? { |each| SLURM.status(each).completed? } }
show "unknown", SLURM.status("999001")
await { SLURM.info_historic(opts: { job_ids: [job] }).any? { |info| info.status.completed? } }
show "history", card(SLURM.info_historic(opts: { job_ids: [job] }).first)
ASKED.uniq.each { |line| show "asked", line }
