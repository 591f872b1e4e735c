from benchmarks.support.command import main

if __name__ == "__main__":
    main("step_time.predictions", "step_time", "other_studies")
