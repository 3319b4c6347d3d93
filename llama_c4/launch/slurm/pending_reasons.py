"""The reasons for which SLURM accepts a job but never starts it, with their fixes.

The codes are listed at https://slurm.schedmd.com/job_reason_codes.html. Limits per user, account or group are omitted,
because they usually pass when other jobs end, and so is PartitionNodeLimit, which can also mean drained nodes.
"""

import re

_FIXES = {
    r"QOSMinGRES": "the site requires more GPUs per job; set hydra.launcher.gres=gpu:1 or another partition",
    r"QOSMin.*": "the job requests less than the site's minimum; raise that request or set another hydra.launcher.qos",
    r"PartitionTimeLimit|.*Max(WallDuration|.*Minutes)PerJob(Limit)?": (
        "the time limit is longer than the site allows; lower hydra.launcher.timeout_min"
    ),
    r"MaxMemPerLimit|.*MaxMem(ory)?Per(Job|Node)": (
        "the job requests more memory than the site allows; lower hydra.launcher.mem_gb"
    ),
    r".*MaxCpuPer(JobLimit|Node)": (
        "the job requests more cores than the site allows; lower hydra.launcher.cpus_per_task"
    ),
    r".*Max.*Per(Job|JobLimit|Node)|PartitionConfig|BadConstraints": (
        "the site allows no job with these requests; change the GPUs, nodes, constraint or partition in hydra.launcher"
    ),
    r"(Invalid(Account|QOS))|(Account|QOS)NotAllowed": "set another hydra.launcher.account, qos or partition",
    r"ReservationDeleted": "its reservation no longer exists; remove it from hydra.launcher.additional_parameters",
    r"JobHeldAdmin|JobHoldMaxRequeue|launch.failed.requeued.held": "SLURM has put it on hold; see `scontrol show job`",
}
"""Pattern of a reason code → its cause and fix. The first match applies."""
_SELECTION_CALLS = (":select_slot", ":report_slot")
_SELECTION_FIX = (
    "selection jobs have other requests than training jobs; the original command omits them unless its file sets "
    "select_resources, but `resume` keeps them"
)


def explain_stuck_job(reason: str, call: str) -> str:
    """Return the cause and fix if a pending job's reason code means that it can never start, or else "".

    Args:
        call: The job's function, as in `JobArray.call`.
    """
    for pattern, fix in _FIXES.items():
        if re.fullmatch(pattern, reason):
            return _SELECTION_FIX if call.endswith(_SELECTION_CALLS) else fix
    return ""
