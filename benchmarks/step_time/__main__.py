from benchmarks.support.command import run_subfolders

if __name__ == "__main__":
    run_subfolders("step_time")
